<?php
// Holds a lock by running `raftlock hold` as a child process. Copy the Lock class into your application.
declare(strict_types=1);

/** Keep a reference: the lock is released when PHP frees the object. Call `release` in a `finally` block to avoid a zombie process. */
final class Lock
{
    public readonly string $token;
    private mixed $child;
    private array $pipes = [];

    /** Acquires a lock, passing the flags to `raftlock hold`. On failure, throws an exception whose code is the exit code. */
    public function __construct(string $name, string ...$flags)
    {
        // Send stderr to a file, because an unread pipe could fill up.
        $errors = tmpfile();
        $this->child = proc_open(['raftlock', 'hold', ...$flags, '--', $name], [['pipe', 'r'], ['pipe', 'w'], $errors], $this->pipes);
        $first = fgets($this->pipes[1]);
        if ($first === false) {
            $code = proc_close($this->child);
            rewind($errors);
            $why = $code === 127 ? 'raftlock not found in PATH' : strtr(trim(stream_get_contents($errors)), "\n", ' ');
            throw new RuntimeException("$name was not granted: exit code $code: $why", $code);
        }
        $this->token = json_decode($first)->token;
    }

    /**
     * Returns whether the lock is revoked, lost or released. Call this between steps. Waits up to $seconds, or until a signal arrives.
     * If the whole machine was paused, the result can be one step late, and only the fencing token protects your data.
     */
    public function isOver(int $seconds = 0): bool
    {
        if (!is_resource($this->child)) {
            return true;
        }
        [$read, $none] = [[$this->pipes[1]], null];
        $ready = @stream_select($read, $none, $none, $seconds);
        if ($ready === false) {
            // A signal does not mean that the lock is lost, so check again. Treat a second failure as a lost lock.
            $ready = stream_select($read, $none, $none, 0);
        }
        return $ready !== 0;
    }

    public function release(): void
    {
        if (is_resource($this->child)) {
            // Writing a line releases the lock even after a fork. The write fails harmlessly if the lock is already lost.
            @fwrite($this->pipes[0], "\n");
            stream_get_contents($this->pipes[1]);
            proc_close($this->child);
        }
    }
}

$first = new Lock('job', '--ttl', '10s', '--wait', '5s');
echo "acquired the lock with fencing token $first->token\n";
try {
    new Lock('job', '--wait', '0');
} catch (RuntimeException $error) {
    echo $error->getMessage(), "\n";
}
$first->release();
$second = new Lock('job', '--ttl', '10s', '--wait', '5s');
echo "reacquired the lock with fencing token $second->token\n";
// Now run `raftlock revoke job`.
echo $second->isOver(60) ? "lost the lock\n" : "still holding the lock\n";
$second->release();
