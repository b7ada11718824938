//go:build !etcd

package main

import (
	"context"

	"raftlock"
)

func connect(endpoints string) (newMutex func(name string) mutex, disconnect func()) {
	client, err := raftlock.New(raftlock.Config{Endpoints: endpoints})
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
