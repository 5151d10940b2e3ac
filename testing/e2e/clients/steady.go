package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// Waits until the client has replaced its only endpoint by those of the members, and then sends requests. Prints its last endpoints.
func synced(ctx context.Context, client *clientv3.Client) {
	for len(client.Endpoints()) == 1 {
		check(ctx.Err())
		time.Sleep(20 * time.Millisecond)
	}
	steady(client)
	fmt.Println("endpoints:", strings.Join(slices.Sorted(slices.Values(client.Endpoints())), ","))
}

// Sends requests until stdin ends, and prints each failure. It retries nothing beyond what the client does by itself.
// One watch must receive each write, and one session must stay alive.
func steady(client *clientv3.Client) {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(20))
	check(err)
	first, err := client.Put(context.Background(), "z/first", "")
	check(err)
	events := client.Watch(context.Background(), "z/", clientv3.WithPrefix(), clientv3.WithRev(first.Header.Revision+1))
	var isOver atomic.Bool
	var sent, failed, written atomic.Int64
	var slowest time.Duration
	var slowestLock sync.Mutex
	request := func(what string, call func(context.Context) error) {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		sent.Add(1)
		began := time.Now()
		if err := call(ctx); err != nil && failed.Add(1) <= 50 {
			fmt.Println(began.UTC().Format(time.StampMilli), what, err)
		}
		slowestLock.Lock()
		defer slowestLock.Unlock()
		slowest = max(slowest, time.Since(began))
	}
	var workers sync.WaitGroup
	for worker := range 8 {
		workers.Go(func() {
			// The two keys are in different ranges.
			low, high := fmt.Sprint("a/", worker), fmt.Sprint("z/", worker)
			for round := 0; !isOver.Load(); round++ {
				value := strconv.Itoa(round)
				request("put", func(ctx context.Context) error {
					_, err := client.Put(ctx, low, value, clientv3.WithLease(session.Lease()))
					return err
				})
				request("txn", func(ctx context.Context) error {
					response, err := client.Txn(ctx).If(clientv3.Compare(clientv3.Value(low), "=", value)).Then(clientv3.OpPut(high, value)).Commit()
					if err == nil && response.Succeeded {
						written.Add(1)
					}
					return err
				})
				request("get", func(ctx context.Context) error {
					response, err := client.Get(ctx, high)
					if err == nil && (len(response.Kvs) != 1 || string(response.Kvs[0].Value) != value) {
						return fmt.Errorf("expected %s, found %v", value, response.Kvs)
					}
					return err
				})
				request("lease", func(ctx context.Context) error {
					lease, err := client.Grant(ctx, 60)
					if err == nil {
						_, err = client.Revoke(ctx, lease.ID)
					}
					return err
				})
				time.Sleep(20 * time.Millisecond)
			}
		})
	}
	fmt.Println("running")
	_, err = io.Copy(io.Discard, os.Stdin)
	check(err)
	isOver.Store(true)
	workers.Wait()
	fmt.Printf("%d requests, %d failed, the slowest took %v\n", sent.Load(), failed.Load(), slowest.Round(time.Millisecond))
	for received := int64(0); received < written.Load(); {
		select {
		case response, isOpen := <-events:
			check(response.Err())
			expect(isOpen, "the watch has ended")
			received += int64(len(response.Events))
		case <-time.After(2 * time.Minute):
			expect(false, "the watch lacks events")
		}
	}
	select {
	case <-session.Done():
		expect(false, "the session has ended")
	default:
	}
}
