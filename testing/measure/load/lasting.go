package main

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	objectBytes = 3000
	// A compaction removes what is older than the previous one.
	compactEvery = 15 * time.Second
	// The precision of the lag of the watch.
	markEvery = 20 * time.Millisecond
)

// `lasting.rs` splits the keyspace at these keys.
func numberedKey(number int) string {
	return fmt.Sprintf("%spod-%08d", prefix, number)
}

// One client of the lasting load. It owns some objects, and knows their revisions like the cache of an API server.
type owner struct {
	client    *clientv3.Client
	noise     *rand.ChaCha8
	object    []byte
	revisions map[int]int64
}

// Writes an object of which a third is random, and returns its revision.
func (o *owner) swap(number int) int64 {
	o.noise.Read(o.object[objectBytes/3 : 2*objectBytes/3])
	key := numberedKey(number)
	response, err := o.client.Txn(context.Background()).
		If(clientv3.Compare(clientv3.ModRevision(key), "=", o.revisions[number])).
		Then(clientv3.OpPut(key, string(o.object))).
		Else(clientv3.OpGet(key)).
		Commit()
	check(err)
	require(response.Succeeded, "another client has written "+key)
	o.revisions[number] = response.Header.Revision
	return response.Header.Revision
}

// The load of a control plane: updates as fast as possible, one watch with previous values, and compactions.
// It prints one line when the objects exist, one for each second, and at the end the latencies of the last third.
func lasting() {
	require(*objects%clients == 0, "the objects must be a multiple of the clients")
	connections := []*clientv3.Client{connect(0), connect(1), connect(2)}
	text := rand.New(rand.NewPCG(0, 0))
	template := (value(text) + value(text))[:objectBytes]
	owners := make([]owner, clients)
	var group sync.WaitGroup
	for nth := range owners {
		owners[nth] = owner{connections[nth%len(connections)], rand.NewChaCha8([32]byte{byte(nth)}), []byte(template), map[int]int64{}}
		group.Go(func() {
			for number := nth; number < *objects; number += clients {
				owners[nth].swap(number)
			}
		})
	}
	group.Wait()

	first := owners[0].swap(0)
	var updates, watched atomic.Int64
	// Each update has its own revision, so at least this one is acknowledged.
	acknowledged := func() int64 { return first + updates.Load() }
	watched.Store(first)
	go watchAll(&watched)
	go compactRegularly(connectTo(endpoint(0), *administrator), acknowledged)

	began := time.Now()
	tallies := make([]tally, clients)
	for nth := range owners {
		group.Go(func() {
			for due := began; time.Since(began) < *duration; {
				if *rate > 0 {
					due = due.Add(time.Duration(rand.ExpFloat64() * clients / float64(*rate) * float64(time.Second)))
					time.Sleep(time.Until(due))
				}
				sent := time.Now()
				owners[nth].swap(nth + clients*rand.IntN(*objects/clients))
				updates.Add(1)
				if sent.Sub(began) > *duration*2/3 {
					tallies[nth].record(sent, 1)
				}
			}
		})
	}
	reportSeconds(began, acknowledged, &watched)
	group.Wait()

	var all []time.Duration
	for _, one := range tallies {
		all = append(all, one.latencies...)
	}
	slices.Sort(all)
	printLine(map[string]float64{"p99_s": all[len(all)*99/100].Seconds(), "max_s": all[len(all)-1].Seconds()})
}

// Ends the program if the watch is cancelled, or skips a revision or a previous value.
func watchAll(watched *atomic.Int64) {
	url := *watchEndpoint
	if url == "" {
		url = endpoint(0)
	}
	time.Sleep(*watchDelay)
	ctx := clientv3.WithRequireLeader(context.Background())
	for response := range connectTo(url, *user).Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(watched.Load()+1)) {
		check(response.Err())
		for _, event := range response.Events {
			require(event.Kv.ModRevision == watched.Add(1), "the watch has skipped a revision")
			require(event.PrevKv != nil && event.PrevKv.Version+1 == event.Kv.Version, "an event lacks its previous value")
		}
	}
	require(false, "the watch has ended")
}

func compactRegularly(client *clientv3.Client, acknowledged func() int64) {
	for {
		revision := acknowledged()
		time.Sleep(compactEvery)
		_, err := client.Compact(context.Background(), revision)
		check(err)
	}
}

// The lag of the watch is the time since the acknowledgement of the oldest update that it lacks. A line has the highest one of its second.
func reportSeconds(began time.Time, acknowledged func() int64, watched *atomic.Int64) {
	type mark struct {
		at       time.Time
		revision int64
	}
	var marks []mark
	for second := time.Duration(0); second <= *duration; second += time.Second {
		var lag time.Duration
		for time.Since(began) < second {
			marks = append(marks, mark{time.Now(), acknowledged()})
			time.Sleep(markEvery)
			marks = slices.DeleteFunc(marks, func(one mark) bool { return one.revision <= watched.Load() })
			if len(marks) > 0 {
				lag = max(lag, time.Since(marks[0].at))
			}
		}
		printLine(map[string]float64{
			"at_s":        time.Since(began).Seconds(),
			"revision":    float64(acknowledged()),
			"watch_lag_s": (lag + markEvery).Seconds(),
			"cpu_s":       cpuTime().Seconds(),
		})
	}
}

func printLine(figures map[string]float64) {
	check(json.NewEncoder(os.Stdout).Encode(figures))
}
