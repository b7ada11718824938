import com.zaxxer.hikari.HikariDataSource;
import java.net.HttpURLConnection;
import java.net.URI;
import java.time.Duration;
import java.util.Scanner;
import raftlock.NotAcquiredException;
import raftlock.RaftLock;

/** Runs the Java recipe. ../worker.py describes the protocol. */
public class Main {
    static boolean charge(String key, long cents, Duration timeout) throws Exception {
        var request = (HttpURLConnection) URI.create(System.getenv("PROVIDER") + "/" + cents + "/" + key).toURL().openConnection();
        request.setRequestMethod("POST");
        request.setReadTimeout((int) timeout.toMillis());
        try (var body = request.getInputStream()) {
            return new String(body.readAllBytes()).equals("approved");
        }
    }

    static String execute(Payments recipe, String command) {
        try {
            if (!command.equals("sweep")) return recipe.pay(Long.parseLong(command));
            recipe.sweep();
            return "swept";
        } catch (NotAcquiredException error) {
            return "busy";
        } catch (Payments.NoSuchPaymentException error) {
            return "no such payment";
        } catch (Payments.TooOldException error) {
            return "too old";
        } catch (Exception error) {
            return "error: " + error.toString().replace('\n', ' ');
        }
    }

    public static void main(String[] arguments) {
        var env = System.getenv();
        var pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:postgresql://127.0.0.1:" + env.get("PGPORT") + "/" + env.get("PGDATABASE") + "?sslmode=disable");
        pool.setUsername(env.get("PGUSER"));
        pool.setMaximumPoolSize(Integer.parseInt(env.get("POOL")));
        pool.setAutoCommit(!env.containsKey("IN_TRANSACTION"));
        var locks = RaftLock.builder().environment(env).defaultTtl(Duration.ofSeconds(Long.parseLong(env.get("TTL")))).build();
        var recipe = new Payments(locks, pool, Main::charge);
        for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
            var words = lines.nextLine().split(" ");
            new Thread(() -> System.out.println(words[0] + " " + execute(recipe, words[1]))).start();
        }
    }
}
