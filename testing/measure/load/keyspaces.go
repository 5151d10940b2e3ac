package main

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

// The client of one keyspace, with its own connection and a watch on all keys.
type tenant struct {
	name   string
	ctx    context.Context
	client *clientv3.Client
	events clientv3.WatchChan
}

func newTenant(nth int) tenant {
	name := fmt.Sprint("bench-", nth+1)
	ctx := metadata.AppendToOutgoingContext(context.Background(), "quorate-keyspace", name)
	client := connect(nth)
	events := client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	require((<-events).Created, "no watch in "+name)
	return tenant{name, ctx, client, events}
}

// Writes a key, waits for its event, and reads it. All tenants use the same keys, with different values.
func (t tenant) cycle(second int) {
	key := fmt.Sprint("key-", second)
	value := fmt.Sprintf("%256s", t.name)
	put, err := t.client.Put(t.ctx, key, value)
	check(err)
	events := (<-t.events).Events
	require(len(events) == 1 && events[0].Kv.ModRevision == put.Header.Revision, "a wrong event in "+t.name)
	read, err := t.client.Get(t.ctx, key)
	check(err)
	require(len(read.Kvs) == 1 && string(read.Kvs[0].Value) == value, "a wrong value in "+t.name)
}

// Each tenant begins one cycle in each second. Its latency counts from the time at which it was due.
func useKeyspaces() {
	tenants := make([]tenant, *keyspaces)
	for nth := range tenants {
		tenants[nth] = newTenant(nth)
	}
	began := time.Now()
	measure(len(tenants), func(nth int, done *tally) {
		due := began.Add(time.Second * time.Duration(nth) / time.Duration(len(tenants)))
		for second := range int(duration.Seconds()) {
			time.Sleep(time.Until(due))
			tenants[nth].cycle(second)
			done.record(due, 1)
			due = due.Add(time.Second)
		}
	})
}
