// Package raftlock is the Go client for RaftLock, a distributed lock service. The client renews
// leases in the background, fails over between servers, and cancels a lock's context when the lock
// is lost. It depends only on the standard library.
//
//	client, err := raftlock.New(raftlock.Config{Endpoints: "n1:50051,n2:50051,n3:50051"})
//	if err != nil {
//		return err
//	}
//	defer client.Close()
//	return client.Do(ctx, "document:42", func(ctx context.Context, lock *raftlock.Lock) error {
//		return save(ctx, 42, lock.Token())
//	}, raftlock.Wait(5*time.Second))
//
// A paused process cannot notice that its lease has expired, so pass the fencing token from
// [Lock.Token] to the resource that the lock protects.
package raftlock

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// Version is the version of this package.
const Version = "0.4.0"

// Client is a client for one RaftLock cluster. It is safe for concurrent use. Create one with
// [New].
type Client struct {
	owner    string
	defaults terms
	cluster  *cluster
	backend  backend // the client itself, except in a stub
	events   *reporter
	taking   atomic.Int64  // the number of locks being acquired
	tries    chan struct{} // a semaphore for Lock requests that do not wait
	releases asyncReleases

	mu      sync.Mutex      // serializes enter and Close
	open    context.Context // canceled by Close
	close   context.CancelFunc
	closeBy time.Duration  // when every call of Close stops waiting, on the awake clock
	users   sync.WaitGroup // the calls, locks and cleanups that still need the connections
	// expiring counts the locks that Close does not wait for. Their holders can still release them,
	// so they need the connections too.
	expiring sync.WaitGroup
	drained  chan struct{} // closed when the client is closed and has no users
}

// Locker is the part of [Client] that acquires locks. Depend on it to replace the client with
// raftlocktest.Stub, or with your own mock, in unit tests.
type Locker interface {
	Lock(ctx context.Context, name string, options ...Option) (*Lock, error)
	TryLock(ctx context.Context, name string, options ...Option) (*Lock, error)
	Do(ctx context.Context, name string, work Work, options ...Option) error
	Once(
		ctx context.Context, name string, keep time.Duration, work Work, options ...Option,
	) (ran bool, err error)
	Every(
		ctx context.Context, name string, period time.Duration, work Work, options ...Option,
	) (ran bool, err error)
	Lead(ctx context.Context, name string, work Work, options ...Option) error
}

// New returns a client that connects on first use. If config is invalid, the error wraps
// [ErrInvalid].
func New(config Config) (*Client, error) { return newWithoutDefaults(config.withDefaults()) }

func newWithoutDefaults(config Config) (*Client, error) {
	if err := checkText("Config.Owner", config.Owner, ownerBytesMax); err != nil {
		return nil, err
	}
	endpoints, err := config.endpoints()
	if err != nil {
		return nil, err
	}
	credentials, err := loadCredentials(config)
	if err != nil {
		return nil, err
	}
	return newClient(config, newCluster(endpoints, credentials))
}

func newClient(config Config, cluster *cluster) (*Client, error) {
	c := &Client{
		owner:   config.Owner,
		cluster: cluster,
		events:  newReporter(config),
		drained: make(chan struct{}),
		tries:   make(chan struct{}, burstMax),
	}
	c.backend = c
	c.defaults = terms{ttl: cmp.Or(config.TTL, defaultTTL), maxHold: config.MaxHold, wait: endless}
	if err := cmp.Or(c.defaults.check(), checkSpan("Config.ConnectTimeout", config.ConnectTimeout)); err != nil {
		return nil, err
	}
	cluster.events = c.events
	cluster.connectTimeout = min(cmp.Or(config.ConnectTimeout, callTimeout), endless)
	c.open, c.close = context.WithCancel(context.Background())
	context.AfterFunc(c.open, func() {
		c.users.Wait()
		close(c.drained)
		c.expiring.Wait()
		c.cluster.disconnect()
	})
	return c, nil
}

// Close cancels all pending acquisitions, watches and lock contexts with [ErrClosed]. Locks held by
// [Client.Do], [Client.Once], [Client.Every] and [Client.Lead] are renewed until their work
// returns. Locks acquired with [Client.Lock] are no longer renewed, and stay held until you release
// them or their leases expire.
//
// Close waits up to 5 seconds for the releases, including those of [AsyncRelease], and for the
// delivery of queued events. It does not wait for a lock from Client.Lock that is lost or has
// [NoAutoRenew]. It is safe to call more than once, and all calls share those 5 seconds. It
// always returns nil.
func (c *Client) Close() error {
	c.mu.Lock()
	c.close()
	c.closeBy = cmp.Or(c.closeBy, awake()+callTimeout)
	deadline := c.closeBy
	c.mu.Unlock()

	select {
	case <-c.drained:
	case <-time.After(deadline - awake()):
	}
	c.events.flush(deadline - awake())
	return nil
}

// enter registers a call, and returns a context that Close also cancels. The connections stay open
// until leave is called.
func (c *Client) enter(ctx context.Context) (_ context.Context, leave func(), _ error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open.Err() != nil {
		return nil, nil, ErrClosed
	}
	c.users.Add(1)
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(c.open, func() { cancel(ErrClosed) })
	return ctx, func() { stop(); cancel(nil); c.users.Done() }, nil
}

// cleanUp runs task in the background, with a timeout. The caller must already be counted in
// c.users.
func (c *Client) cleanUp(task func(context.Context)) (done <-chan struct{}) {
	ctx, cancel := withCallTimeout(context.Background(), callTimeout)
	c.users.Add(1)
	go func() {
		defer c.users.Done()
		defer cancel()
		task(ctx)
	}()
	return ctx.Done()
}

// sleep waits for pause, and returns false if ctx is done.
func sleep(ctx context.Context, pause time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(pause):
	}
	return ctx.Err() == nil
}

// together runs task(0) to task(count-1) concurrently, and returns their errors.
func together(count int, task func(int) error) []error {
	if count == 1 {
		return []error{task(0)}
	}
	errs := make([]error, count)
	var tasks sync.WaitGroup
	tasks.Add(count)
	for i := range count {
		go func() {
			defer tasks.Done()
			errs[i] = task(i)
		}()
	}
	tasks.Wait()
	return errs
}
