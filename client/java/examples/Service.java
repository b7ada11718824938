import java.time.Duration;
import java.time.LocalDate;
import java.time.ZoneOffset;
import raftlock.RaftLock;

/** A payment, a cron job and a leader. Set RAFTLOCK_ENDPOINTS, then: java -cp raftlock-0.1.1.jar Service.java */
public class Service {
    public static void main(String[] arguments) throws InterruptedException {
        try (var client = RaftLock.fromEnvironment()) {
            // One at a time. An earlier holder may have charged it: look first, and give the token to your database.
            try (var guard = client.lock("payment:42").waitAtMost(Duration.ofSeconds(5)).acquire()) {
                System.out.println("payment 42 is mine, with token " + guard.token());
            }

            // Start it on all hosts: it runs on one.
            var report = client.lock("report:" + LocalDate.now(ZoneOffset.UTC));
            if (!report.once(Duration.ofDays(2), guard -> System.out.println("report sent"))) {
                System.out.println("report was sent before");
            }

            // A loss interrupts the work. It begins again when this process leads again.
            client.lock("scheduler").ttl(Duration.ofSeconds(10)).lead(guard -> {
                System.out.println("leading, with token " + guard.token());
            });
        }
    }
}
