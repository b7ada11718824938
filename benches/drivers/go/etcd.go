//go:build etcd

package main

import (
	"context"
	"strings"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

func connect(endpoints string) (newMutex func(name string) mutex, disconnect func()) {
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(endpoints, ",")})
	must(err)
	var session *concurrency.Session
	return func(name string) mutex {
		// Mutexes in one session do not exclude each other.
		if session == nil || name == hotName {
			session, err = concurrency.NewSession(client)
			must(err)
		}
		lock := concurrency.NewMutex(session, name)
		return func(work func()) {
			must(lock.Lock(context.Background()))
			work()
			must(lock.Unlock(context.Background()))
		}
	}, func() { client.Close() }
}
