package raftlock;

/** Why a lock was lost. Later releases may add causes, so a switch needs a default branch. */
public enum LossCause {
    /**
     * The lease was not renewed in time. The message has each server's last error, or says that
     * auto-renewal is off.
     */
    EXPIRED,
    /** The lock was revoked. */
    REVOKED,
    /**
     * The cluster no longer lists this holder, for example after an immediate revocation, or the
     * lock was already released.
     */
    NOT_HOLDER,
    /** The {@linkplain LockRequest#maxHold maximum hold time} was reached. */
    MAX_HOLD
}
