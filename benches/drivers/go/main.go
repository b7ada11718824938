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

func main() {
	var workload, endpoint string
	var count int
	var seconds float64
	for {
		if _, err := fmt.Scan(&workload, &count, &seconds, &endpoint); err != nil {
			return
		}
		fmt.Println(run(workload, count, time.Duration(seconds*float64(time.Second)), endpoint))
	}
}

func run(workload string, count int, duration time.Duration, endpoint string) (done int64, seconds float64) {
	newMutex, disconnect := connect(endpoint)
	defer disconnect()
	mutexes := make([]mutex, count)
	for caller := range mutexes {
		name := hotName
		if workload == "pairs" {
			name = fmt.Sprint("bench-", caller)
		}
		mutexes[caller] = newMutex(name)
	}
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
