import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryOneTime;

/** Load through Curator's InterProcessMutex. */
public class Curator extends Loop {
    private CuratorFramework client;

    public static void main(String[] arguments) {
        new Curator().serve();
    }

    @Override
    AutoCloseable connect(String endpoints) throws Exception {
        // ZooKeeper shuffles the list. Like RaftLock's clients, the session must start on the first server.
        var first = endpoints.split(",")[0];
        for (start(endpoints); !first.equals(endpoints) && !isConnectedTo(first); start(endpoints)) client.close();
        return client;
    }

    private void start(String endpoints) {
        // The ensemble tracker could move the client to another server.
        var builder = CuratorFrameworkFactory.builder().connectString(endpoints).ensembleTracker(false);
        // ZooKeeper deletes empty containers every minute, and creating them again would count against Curator.
        client = builder.dontUseContainerParents().retryPolicy(new RetryOneTime(100)).build();
        client.start();
    }

    /** No public method other than `toString` names the session's server. */
    private boolean isConnectedTo(String endpoint) throws Exception {
        client.blockUntilConnected();
        return client.getZookeeperClient().getZooKeeper().toString().contains("/" + endpoint + " lastZxid:");
    }

    @Override
    Mutex mutex(String name) {
        var mutex = new InterProcessMutex(client, "/curator/" + name);
        return () -> {
            mutex.acquire();
            return mutex::release;
        };
    }
}
