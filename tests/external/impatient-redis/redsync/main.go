// Runs redsync contenders on go-redis "v8" or "v9", as the first argument says. See ../contenders.py for the protocol.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"sync"
	"time"

	redis8 "github.com/go-redis/redis/v8"
	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis"
	pool8 "github.com/go-redsync/redsync/v4/redis/goredis/v8"
	pool9 "github.com/go-redsync/redsync/v4/redis/goredis/v9"
	redis9 "github.com/redis/go-redis/v9"
)

// redsync's default.
const ttl = 8 * time.Second

const backoffMin, backoffMax = 250 * time.Millisecond, 4 * time.Second

type contender struct {
	ID          int    `json:"id"`
	Lock        string `json:"lock"`
	Ports       []int  `json:"ports"`
	TimeoutMs   int    `json:"timeout_ms"`
	ImpatientMs int    `json:"impatient_ms"`
	LeavesOpen  bool   `json:"leaves_open"`
	DelayMs     int    `json:"delay_ms"`
	HoldMs      int    `json:"hold_ms"`

	// Ends when the contender is done.
	running context.Context
}

// Orders the events of all contenders.
var output sync.Mutex

func main() {
	for input := json.NewDecoder(os.Stdin); ; {
		var next contender
		if err := input.Decode(&next); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		go next.run(os.Args[1])
	}
}

func (c *contender) run(version string) {
	time.Sleep(time.Duration(c.DelayMs) * time.Millisecond)
	running, stop := context.WithCancel(context.Background())
	c.running = running
	impatientUntil := time.Now().Add(time.Duration(c.ImpatientMs) * time.Millisecond)
	mutex := c.newMutex(version, time.Duration(c.TimeoutMs)*time.Millisecond)
	impatience, cancel := context.WithDeadline(running, impatientUntil)
	defer cancel()
	if mutex.LockContext(impatience) != nil {
		mutex = c.newMutex(version, 0)
		for pause := backoffMin; ; pause = min(2*pause, backoffMax) {
			time.Sleep(pause)
			if mutex.TryLock() == nil {
				break
			}
		}
	}
	c.report("acquired")
	time.Sleep(time.Duration(c.HoldMs) * time.Millisecond)
	output.Lock()
	if time.Now().Before(mutex.Until()) {
		fmt.Println(c.ID, "held")
	}
	output.Unlock()
	// After a failure, the lock expires.
	_, _ = mutex.Unlock()
	stop()
	c.report("done")
}

// A timeout of 0 selects the libraries' defaults.
func (c *contender) newMutex(version string, timeout time.Duration) *redsync.Mutex {
	pool, client := c.connect(version, timeout)
	context.AfterFunc(c.running, func() { _ = client.Close() })
	var options []redsync.Option
	if timeout != 0 {
		options = append(options, redsync.WithTimeoutFactor(float64(timeout)/float64(ttl)))
	}
	return redsync.New(pool).NewMutex(c.Lock, options...)
}

func (c *contender) connect(version string, timeout time.Duration) (redis.Pool, io.Closer) {
	if version == "v8" {
		client := redis8.NewClient(&redis8.Options{Dialer: c.dial, ReadTimeout: timeout})
		return pool8.NewPool(client), client
	}
	client := redis9.NewClient(&redis9.Options{Dialer: c.dial, ReadTimeout: timeout})
	return pool9.NewPool(client), client
}

// Chooses a gateway for each connection, like a load balancer.
func (c *contender) dial(ctx context.Context, _, _ string) (net.Conn, error) {
	address := fmt.Sprintf("127.0.0.1:%d", c.Ports[rand.IntN(len(c.Ports))])
	socket, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return connection{socket, c}, nil
}

func (c *contender) report(event string) {
	output.Lock()
	defer output.Unlock()
	fmt.Println(c.ID, event)
}

type connection struct {
	net.Conn
	owner *contender
}

func (c connection) Close() error {
	if c.owner.running.Err() == nil {
		c.owner.report("gave-up")
	}
	if !c.owner.LeavesOpen {
		return c.Conn.Close()
	}
	context.AfterFunc(c.owner.running, func() { _ = c.Conn.Close() })
	return nil
}
