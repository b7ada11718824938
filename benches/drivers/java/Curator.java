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
    AutoCloseable connect(String endpoint) {
        // The ensemble tracker could move the client from the leader to a follower.
        var builder = CuratorFrameworkFactory.builder().connectString(endpoint).ensembleTracker(false);
        // ZooKeeper deletes empty containers every minute, and creating them again would count against Curator.
        client = builder.dontUseContainerParents().retryPolicy(new RetryOneTime(100)).build();
        client.start();
        return client;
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
