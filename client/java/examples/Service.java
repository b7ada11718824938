import raftlock.RaftLock;

import java.time.Duration;

/**
 * A lock, a cron job and leader election. Set RAFTLOCK_ENDPOINTS, then run: java -cp
 * raftlock-0.4.0.jar Service.java
 */
public class Service {
    public static void main(String[] arguments) throws InterruptedException {
        try (var client = RaftLock.fromEnvironment()) {
            // Pass the fencing token to your database with every write.
            try (var guard =
                    client.lock("document:42").waitAtMost(Duration.ofSeconds(5)).acquire()) {
                System.out.println("locked document 42 with fencing token " + guard.token());
            }

            // Start this on every host at the same time each day; only one runs the job.
            var report = client.lock("report");
            if (!report.every(Duration.ofDays(1), guard -> System.out.println("report sent"))) {
                System.out.println("report already sent");
            }

            // Losing the lock interrupts the work, which restarts when this process is reelected.
            client.lock("scheduler")
                    .ttl(Duration.ofSeconds(10))
                    .lead(
                            guard -> {
                                System.out.println(
                                        "elected leader with fencing token " + guard.token());
                            });
        }
    }
}
