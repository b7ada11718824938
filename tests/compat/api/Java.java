import java.lang.reflect.Constructor;
import java.lang.reflect.Field;
import java.lang.reflect.Member;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Type;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.List;
import java.util.stream.Stream;

/** Prints the public API of the package {@code raftlock} in the given class directory, one line for each type, supertype and member. */
final class Java {
    public static void main(String[] arguments) throws Exception {
        Path classes = Path.of(arguments[0]);
        try (var loader = new URLClassLoader(new URL[] {classes.toUri().toURL()}); var files = Files.list(classes.resolve("raftlock"))) {
            for (Path file : files.toList()) {
                Class<?> type = loader.loadClass("raftlock." + file.getFileName().toString().replace(".class", ""));
                if (isPublic(type)) print(type);
            }
        }
    }

    private static boolean isPublic(Class<?> type) {
        return type == null || Modifier.isPublic(type.getModifiers()) && isPublic(type.getEnclosingClass());
    }

    private static void print(Class<?> type) {
        System.out.println(type.toGenericString());
        for (Class<?> base = type.getSuperclass(); base != null; base = base.getSuperclass()) {
            System.out.println(type.getName() + " is a " + base.getName());
        }
        for (Type base : type.getGenericInterfaces()) System.out.println(type.getName() + " is a " + base.getTypeName());
        visible(type.getDeclaredConstructors()).map(Constructor::toGenericString).forEach(Java::printMember);
        visible(type.getDeclaredMethods()).map(Method::toGenericString).forEach(Java::printMember);
        visible(type.getDeclaredFields()).map(Field::toGenericString).forEach(Java::printMember);
        // A new abstract method breaks the implementations of an interface.
        if (type.isInterface()) {
            List<String> required = visible(type.getMethods())
                .filter(method -> Modifier.isAbstract(method.getModifiers())).map(Method::getName).sorted().toList();
            System.out.println(type.getName() + " requires only " + required);
        }
    }

    private static <T extends Member> Stream<T> visible(T[] members) {
        return Arrays.stream(members)
            .filter(member -> !member.isSynthetic() && (member.getModifiers() & (Modifier.PUBLIC | Modifier.PROTECTED)) != 0);
    }

    /** No caller depends on {@code synchronized}. */
    private static void printMember(String member) {
        System.out.println(member.replace("synchronized ", ""));
    }
}
