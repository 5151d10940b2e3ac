package main

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// Increments two counters until the process is killed. The test `guards` describes the workers, and reads the output.
func count(client *clientv3.Client) {
	for _, counter := range []string{"open", "guarded"} {
		for worker := range 3 {
			go func() {
				for round := 0; ; round++ {
					id := fmt.Sprintf("%d.%d", worker, round)
					outcome := "ok"
					if err := increment(client, counter, id, worker == 0); err != nil {
						outcome = err.Error()
					}
					fmt.Println(counter, id, outcome)
					time.Sleep(20 * time.Millisecond)
					if worker == 0 {
						time.Sleep(time.Second)
					}
				}
			}()
		}
	}
	select {}
}

func increment(client *clientv3.Client, counter, id string, pauses bool) error {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	session, err := concurrency.NewSession(client, concurrency.WithTTL(2), concurrency.WithContext(ctx))
	if err != nil {
		return err
	}
	defer session.Close()
	mutex := concurrency.NewMutex(session, "lock/"+counter)
	if err := mutex.Lock(ctx); err != nil {
		return err
	}
	key := "counter/" + counter
	read, err := client.Get(ctx, key)
	if err != nil {
		return err
	}
	put := clientv3.OpPut(key, string(read.Kvs[0].Value)+" "+id)
	txn := client.Txn(ctx).If(mutex.IsOwner()).Then(put)
	if pauses {
		session.Orphan()
		<-client.Watch(ctx, key, clientv3.WithRev(read.Header.Revision+1))
		// The compare would stop this write by itself. With both branches, only the guard can.
		txn = txn.Else(put)
	}
	response, err := txn.Commit()
	if err == nil && !pauses && !response.Succeeded {
		return concurrency.ErrSessionExpired
	}
	return err
}
