//go:build !etcd

package main

import (
	"cmp"
	"context"
	"os"
	"time"

	"raftlock"
)

func connect(endpoints string) (newMutex func(name string) mutex, disconnect func()) {
	maxHold, err := time.ParseDuration(cmp.Or(os.Getenv("LOAD_MAX_HOLD_SECS"), "0") + "s")
	must(err)
	client, err := raftlock.New(raftlock.Config{Endpoints: endpoints, MaxHold: maxHold})
	must(err)
	return func(name string) mutex {
		return func(work func()) {
			lock, err := client.Lock(context.Background(), name)
			must(err)
			work()
			must(lock.Release())
		}
	}, func() { client.Close() }
}
