package raftlock;

import java.io.File;
import java.io.IOException;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.FutureTask;

/**
 * A private copy of the client and its tests, as a web application has in a servlet container. The
 * copy has its own clock and threads, so a test can change them without affecting other tests.
 */
final class Deployment extends URLClassLoader {
    /** The classes that were requested after {@link #stop}. */
    final Set<String> rejected = ConcurrentHashMap.newKeySet();

    /** The client's threads inherit this group from the thread that creates the client. */
    private final ThreadGroup group = new ThreadGroup("deployment");

    private volatile boolean isStopped;

    Deployment() throws IOException {
        super(classPath(), ClassLoader.getPlatformClassLoader());
    }

    /** Calls a static method on this deployment's copy of a class. */
    void call(Class<?> type, String name, Object... arguments) throws Exception {
        for (var method : Class.forName(type.getName(), true, this).getDeclaredMethods()) {
            if (!method.getName().equals(name)) {
                continue;
            }
            method.setAccessible(true);
            var task = new FutureTask<>(() -> method.invoke(null, arguments));
            new Thread(group, task).start();
            task.get();
            return;
        }
        throw new NoSuchMethodException(name);
    }

    /**
     * Rejects all further requests for classes, even the JDK's, as Tomcat does after a redeploy.
     */
    void stop() {
        isStopped = true;
    }

    /** The client's live threads. */
    List<Thread> threads() {
        return Thread.getAllStackTraces().keySet().stream()
                .filter(thread -> thread.getThreadGroup() == group)
                .filter(thread -> thread.getName().startsWith("raftlock"))
                .toList();
    }

    @Override
    protected Class<?> loadClass(String name, boolean resolve) throws ClassNotFoundException {
        if (isStopped) {
            rejected.add(name);
            throw new ClassNotFoundException(name + ": this web application has been stopped");
        }
        return super.loadClass(name, resolve);
    }

    private static URL[] classPath() throws IOException {
        var urls = new ArrayList<URL>();
        for (var entry : System.getProperty("java.class.path").split(File.pathSeparator)) {
            urls.add(Path.of(entry).toUri().toURL());
        }
        return urls.toArray(URL[]::new);
    }
}
