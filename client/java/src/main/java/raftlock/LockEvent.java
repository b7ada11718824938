package raftlock;

import java.time.Duration;
import java.util.List;

/**
 * What the {@linkplain RaftLock.Builder#onEvent event hook} receives. Each hold produces one {@link
 * Acquired}, followed by either one {@link Released} or one {@link Lost}. Later releases may add
 * other event types, so a switch needs a default branch.
 */
public interface LockEvent {
    /**
     * A lock was acquired.
     *
     * @param names the lock names, as requested
     * @param token the fencing token
     * @param waitTime how long the acquisition took
     */
    record Acquired(List<String> names, long token, Duration waitTime) implements LockEvent {}

    /**
     * A call failed to acquire its locks, even if it only returned false or an empty optional. Each
     * such call produces one event, however often it has retried. A skipped job produces none, and
     * neither does a wait that is ended by an interrupt, by closing the client, or by canceling or
     * timing out its future.
     *
     * @param names the lock names, as requested
     * @param waitTime how long the call took to fail
     * @param failure why the call failed
     */
    record Failed(List<String> names, Duration waitTime, FailureKind failure)
            implements LockEvent {}

    /**
     * A lock was released or marked done.
     *
     * @param names the lock names, as requested
     * @param token the fencing token
     * @param holdTime how long the lock was held
     */
    record Released(List<String> names, long token, Duration holdTime) implements LockEvent {}

    /**
     * A lock was lost.
     *
     * @param names the lock names, as requested
     * @param token the fencing token
     * @param holdTime how long the lock was held
     * @param cause why the lock was lost
     * @param message the description of the loss
     */
    record Lost(List<String> names, long token, Duration holdTime, LossCause cause, String message)
            implements LockEvent {}

    /**
     * {@code once} or {@code every} found its job done or not due.
     *
     * @param name the lock name
     */
    record Skipped(String name) implements LockEvent {}

    /**
     * A server that the client was using failed.
     *
     * @param endpoint the server's endpoint, as {@code host:port}
     * @param reason the description of the failure
     */
    record Failover(String endpoint, String reason) implements LockEvent {}
}
