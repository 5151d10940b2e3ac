// Generates the load of `cargo xtask compare` with etcd's Go client and with Go's HTTP client.
// It prints a report like `quorate bench -w json`. Any failed request or wrong response ends it with an error.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"flag"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var (
	endpoints = flag.String("endpoints", "http://127.0.0.1:2379", "URLs of the members, separated by commas")
	duration  = flag.Duration("duration", 3*time.Second, "duration of the workloads json-get, keyspaces and lasting")
	objects   = flag.Int("objects", 100_000, "number of objects")
	keyspaces = flag.Int("keyspaces", 1000, "number of active keyspaces, from bench-1 on")
	user      = flag.String("user", "", "NAME:PASSWORD")
	authority = flag.String("cacert", "", "the authority of the servers, for TLS")

	watchEndpoint = flag.String("watch-endpoint", "", "URL for the watch of the workload lasting, instead of the first endpoint")
	watchDelay    = flag.Duration("watch-delay", 0, "how far behind the watch of the lasting load begins")
	administrator = flag.String("administrator", "", "NAME:PASSWORD for its compactions")
	rate          = flag.Int("rate", 0, "its updates per second; 0 for as many as possible")
)

var workloads = map[string]func(){
	"create":         create,
	"update":         update,
	"get":            get,
	"list":           func() { list(0) },
	"list-old":       func() { list(int64(*objects) + 1) },
	"list-keys":      func() { list(0, clientv3.WithKeysOnly()) },
	"list-all-keys":  listAllKeys,
	"watch":          func() { watchHistory() },
	"watch-previous": func() { watchHistory(clientv3.WithPrevKV()) },
	"json-get":       getJSON,
	"keyspaces":      useKeyspaces,
	"lasting":        lasting,
}

func main() {
	flag.Parse()
	workload := workloads[flag.Arg(0)]
	require(workload != nil, "unknown workload")
	// The client would retry forever if a server has failed.
	time.AfterFunc(*duration+10*time.Minute, func() { log.Fatal("the workload does not end") })
	workload()
}

// The completed requests of one client.
type tally struct {
	operations int
	latencies  []time.Duration
}

func (t *tally) record(began time.Time, operations int) {
	t.operations += operations
	t.latencies = append(t.latencies, time.Since(began))
}

// Runs the clients concurrently, and prints the report.
func measure(clients int, run func(nth int, done *tally)) {
	began := time.Now()
	cpuBefore := cpuTime()
	tallies := make([]tally, clients)
	var group sync.WaitGroup
	for nth := range clients {
		group.Go(func() { run(nth, &tallies[nth]) })
	}
	group.Wait()
	seconds := time.Since(began).Seconds()

	var all tally
	for _, one := range tallies {
		all.operations += one.operations
		all.latencies = append(all.latencies, one.latencies...)
	}
	slices.Sort(all.latencies)
	percentile := func(percent int) int64 { return all.latencies[len(all.latencies)*percent/100].Microseconds() }
	check(json.NewEncoder(os.Stdout).Encode(map[string]any{
		"operations":         all.operations,
		"warm_up_operations": 0,
		"failures":           0,
		"conflicts":          0,
		"seconds":            seconds,
		"per_second":         float64(all.operations) / seconds,
		"latency_us":         map[string]int64{"p50": percentile(50), "p99": percentile(99)},
		"client_cpu_us":      (cpuTime() - cpuBefore).Seconds() * 1e6 / float64(all.operations),
	}))
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// Clients use the members in turn.
func endpoint(nth int) string {
	all := strings.Split(*endpoints, ",")
	return all[nth%len(all)]
}

func connect(nth int) *clientv3.Client {
	return connectTo(endpoint(nth), *user)
}

func connectTo(url, login string) *clientv3.Client {
	config := clientv3.Config{Endpoints: []string{url}}
	config.Username, config.Password, _ = strings.Cut(login, ":")
	if *authority != "" {
		pem, err := os.ReadFile(*authority)
		check(err)
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
		require(config.TLS.RootCAs.AppendCertsFromPEM(pem), "the authority is invalid")
	}
	client, err := clientv3.New(config)
	check(err)
	return client
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func require(condition bool, otherwise string) {
	if !condition {
		log.Fatal(otherwise)
	}
}
