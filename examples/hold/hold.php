<?php
// Holds a lock through a child process: `raftlock hold`. The class is the part to copy.
declare(strict_types=1);

/** Keep it in a variable: the lock ends when PHP frees the object. Call `release` in a `finally`, or a zombie process stays. */
final class Lock
{
    public readonly string $token;
    private mixed $child;
    private array $pipes = [];

    /** Waits for a lock. Throws if it is not granted, with the exit code as its code. The flags are those of `raftlock hold`. */
    public function __construct(string $name, string ...$flags)
    {
        // A file, because a pipe that nobody reads could fill.
        $errors = tmpfile();
        $this->child = proc_open(['raftlock', 'hold', ...$flags, '--', $name], [['pipe', 'r'], ['pipe', 'w'], $errors], $this->pipes);
        $first = fgets($this->pipes[1]);
        if ($first === false) {
            $code = proc_close($this->child);
            rewind($errors);
            $why = $code === 127 ? 'there is no raftlock in PATH' : strtr(trim(stream_get_contents($errors)), "\n", ' ');
            throw new RuntimeException("$name was not granted: exit code $code: $why", $code);
        }
        $this->token = json_decode($first)->token;
    }

    /**
     * Whether the lock is revoked, lost or released. Ask between the steps of your work. Waits so many seconds, or until a signal.
     * After the whole machine was frozen, it can be one step late: only the token protects your data then.
     */
    public function isOver(int $seconds = 0): bool
    {
        if (!is_resource($this->child)) {
            return true;
        }
        [$read, $none] = [[$this->pipes[1]], null];
        $ready = @stream_select($read, $none, $none, $seconds);
        if ($ready === false) {
            // A signal is no loss, so look again. A second failure counts as one.
            $ready = stream_select($read, $none, $none, 0);
        }
        return $ready !== 0;
    }

    public function release(): void
    {
        if (is_resource($this->child)) {
            // A line works after a fork too. After a loss, nobody reads it.
            @fwrite($this->pipes[0], "\n");
            stream_get_contents($this->pipes[1]);
            proc_close($this->child);
        }
    }
}

$first = new Lock('job', '--ttl', '10s');
echo "holds the lock, with token $first->token\n";
try {
    new Lock('job', '--wait', '0');
} catch (RuntimeException $error) {
    echo $error->getMessage(), "\n";
}
$first->release();
$second = new Lock('job', '--ttl', '10s');
echo "holds it again, with token $second->token\n";
// Now run `raftlock revoke job`.
echo $second->isOver(60) ? "lost it\n" : "kept it\n";
$second->release();
