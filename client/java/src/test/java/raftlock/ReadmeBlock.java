package raftlock;

import static raftlock.Checks.equal;

import static java.util.stream.Collectors.joining;

import java.io.IOException;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.regex.Pattern;
import java.util.stream.Stream;

import javax.tools.ToolProvider;

/** A compiled code block of the README. The system property `readme` names the file. */
public interface ReadmeBlock {
    /** Stands in for the block's `runNextJob`. */
    interface Job {
        void run(long token) throws Exception;
    }

    void run(RaftLock client, Job job) throws Exception;

    /** Returns the only block that contains all of `words`. */
    static String find(String... words) throws IOException {
        var blocks =
                Pattern.compile("(?s)```java\n(.*?)```")
                        .matcher(readme())
                        .results()
                        .map(match -> match.group(1))
                        .filter(code -> Stream.of(words).allMatch(code::contains))
                        .toList();
        equal(1, blocks.size());
        return blocks.get(0);
    }

    static ReadmeBlock compile(String code) throws Exception {
        var imports =
                readme().lines().filter(line -> line.startsWith("import ")).collect(joining());
        var source =
                """
                %s
                public class Block implements ReadmeBlock {
                    public void run(RaftLock client, Job job) throws Exception { %s }
                }
                """
                        .formatted(imports, code.replace("runNextJob(", "job.run("));
        var directory = Files.createTempDirectory("readme");
        var file = Files.writeString(directory.resolve("Block.java"), source);
        equal(0, ToolProvider.getSystemJavaCompiler().run(null, null, null, file.toString()));
        var loader = new URLClassLoader(new URL[] {directory.toUri().toURL()});
        return (ReadmeBlock) loader.loadClass("Block").getConstructor().newInstance();
    }

    private static String readme() throws IOException {
        return Files.readString(Path.of(System.getProperty("readme")));
    }
}
