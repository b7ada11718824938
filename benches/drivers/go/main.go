// Load through the Go client. ../README.md describes the commands.
package main

import (
	"context"
	"fmt"
	"log"
	"sync"
	"sync/atomic"
	"time"

	"raftlock"
)

const ttl = 30 * time.Second

func main() {
	var workload, endpoint string
	var count int
	var seconds float64
	for {
		if _, err := fmt.Scan(&workload, &count, &seconds, &endpoint); err != nil {
			return
		}
		client, err := raftlock.New(raftlock.Config{Endpoints: endpoint})
		must(err)
		duration := time.Duration(seconds * float64(time.Second))
		if workload == "hold" {
			hold(client, count, duration)
			continue
		}
		pairs(client, workload, count, duration/10)
		fmt.Println("start")
		began := time.Now()
		done := pairs(client, workload, count, duration)
		took := time.Since(began)
		client.Close()
		fmt.Println(done, took.Seconds())
	}
}

func pairs(client *raftlock.Client, workload string, callers int, duration time.Duration) int64 {
	deadline := time.Now().Add(duration)
	var done atomic.Int64
	var running sync.WaitGroup
	for caller := range callers {
		name := fmt.Sprint("bench-", caller)
		if workload == "hot" {
			name = "bench-hot"
		}
		running.Add(1)
		go func() {
			defer running.Done()
			for time.Now().Before(deadline) {
				lock, err := client.Lock(context.Background(), name)
				must(err)
				must(lock.Release())
				done.Add(1)
			}
		}()
	}
	running.Wait()
	return done.Load()
}

func hold(client *raftlock.Client, count int, duration time.Duration) {
	locks := make([]*raftlock.Lock, count)
	var acquiring sync.WaitGroup
	for number := range count {
		acquiring.Add(1)
		time.AfterFunc(ttl/3*time.Duration(number)/time.Duration(count), func() {
			defer acquiring.Done()
			lock, err := client.Lock(context.Background(), fmt.Sprint("held-", number), raftlock.TTL(ttl))
			must(err)
			locks[number] = lock
		})
	}
	acquiring.Wait()
	fmt.Println("start")
	time.Sleep(duration)
	held := 0
	for _, lock := range locks {
		if lock.Check() == nil {
			held++
		}
	}
	fmt.Println(held, duration.Seconds())
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
