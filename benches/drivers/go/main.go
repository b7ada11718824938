// Runs the commands of ../README.md through RaftLock's Go client, or through etcd's with the build tag `etcd`.
package main

import (
	"fmt"
	"log"
	"sync"
	"sync/atomic"
	"time"
)

const hotName = "bench-hot"

// mutex acquires one caller's lock, runs work, and waits for the release.
type mutex func(work func())

// client has a mutex for each caller.
type client struct {
	mutexes    []mutex
	disconnect func()
}

// kept has the clients of the workload `kept`, by count and endpoints.
var kept = map[string]client{}

func main() {
	var workload, endpoints string
	var count int
	var seconds float64
	for {
		if _, err := fmt.Scan(&workload, &count, &seconds, &endpoints); err != nil {
			return
		}
		fmt.Println(run(workload, count, time.Duration(seconds*float64(time.Second)), endpoints))
	}
}

func run(workload string, count int, duration time.Duration, endpoints string) (done int64, seconds float64) {
	switch workload {
	case "kept":
		key := fmt.Sprint(count, " ", endpoints)
		if _, exists := kept[key]; !exists {
			kept[key] = newClient("pairs", count, endpoints)
		}
		return measure("pairs", kept[key].mutexes, duration)
	case "close":
		for key, each := range kept {
			each.disconnect()
			delete(kept, key)
		}
		return 0, 0
	}
	fresh := newClient(workload, count, endpoints)
	defer fresh.disconnect()
	return measure(workload, fresh.mutexes, duration)
}

func newClient(workload string, count int, endpoints string) client {
	newMutex, disconnect := connect(endpoints)
	mutexes := make([]mutex, count)
	for caller := range mutexes {
		name := hotName
		if workload == "pairs" {
			name = fmt.Sprint("bench-", caller)
		}
		mutexes[caller] = newMutex(name)
	}
	return client{mutexes, disconnect}
}

func measure(workload string, mutexes []mutex, duration time.Duration) (done int64, seconds float64) {
	if workload == "block" {
		mutexes[0](func() {
			fmt.Println("start")
			time.Sleep(duration)
		})
		return 1, duration.Seconds()
	}
	pairs(mutexes, duration/10)
	fmt.Println("start")
	began := time.Now()
	return pairs(mutexes, duration), time.Since(began).Seconds()
}

func pairs(mutexes []mutex, duration time.Duration) int64 {
	deadline := time.Now().Add(duration)
	var done atomic.Int64
	var running sync.WaitGroup
	running.Add(len(mutexes))
	for _, each := range mutexes {
		go func(locked mutex) {
			defer running.Done()
			for time.Now().Before(deadline) {
				locked(func() { done.Add(1) })
			}
		}(each)
	}
	running.Wait()
	return done.Load()
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
