// Command etcd-load drives a cluster through etcd's Go client, and prints one line of JSON.
// For locks, it also drives ZooKeeper.
//
// Each client sends its next request when it has the previous reply or, with -rate, when the
// request is due. A failed request is counted. A wrong reply ends the process, because the results
// of such a cluster are useless.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

var (
	endpoints = flag.String("endpoints", "127.0.0.1:2379", "addresses of the nodes, separated by commas")
	pids      = flag.String("pids", "", "process ids of the nodes, separated by commas")
	op        = flag.String("op", "put", "put, get, txn, range, watch, renew, lock or zookeeper-lock; fill writes all keys and crowd holds locks, and both measure nothing")
	clients   = flag.Int("clients", 64, "number of requests at the same time; for watch, the number of watches")
	rate      = flag.Float64("rate", 0, "requests per second of all clients; 0 for as many as possible")
	keys      = flag.Int("keys", 20000, "number of keys")
	valueSize = flag.Int("value-size", 256, "bytes of a value")
	rangeKeys = flag.Int("range-keys", 500, "number of keys in a range")
	hold      = flag.Duration("hold", 0, "time for which a contender holds the lock")
	tlsDir    = flag.String("tls-dir", "", "for crowd, each client's directory of certificates, without its number at the end")
	warmUp    = flag.Duration("warm-up", time.Second, "time of load before the measurement")
	duration  = flag.Duration("duration", 0, "time of the measurement; with 0, print \"measuring\" and go on until standard input ends")
)

const (
	requestTimeout = 10 * time.Second
	setUpTimeout   = time.Minute
	// Without a pause, rejected requests would make a busy loop.
	failurePause = 10 * time.Millisecond
)

// A request returns when it has its reply. Each client repeats one.
type request func(ctx context.Context) error

// A load is a set of clients that are ready to start.
type load struct {
	requests []request
	// Whether the load records its operations itself, because they are not its requests.
	recordsItself bool
	// If set, it removes what would disturb the next load.
	cleanUp func()
}

func main() {
	log.SetFlags(0)
	log.SetPrefix("etcd-load: ")
	flag.Parse()
	if min(*clients, *keys, *valueSize, *rangeKeys) < 1 {
		log.Fatal("-clients, -keys, -value-size and -range-keys must be at least 1")
	}

	ctx, cancel := context.WithTimeout(context.Background(), setUpTimeout)
	defer cancel()
	nodes := strings.Split(*endpoints, ",")
	results := new(recorder)

	switch *op {
	case "fill":
		newKeySpace(nodes).fill(ctx)
	case "crowd":
		crowd(nodes)
	case "put":
		measure(newKeySpace(nodes).puts(), results)
	case "get":
		measure(newKeySpace(nodes).gets(), results)
	case "txn":
		measure(newKeySpace(nodes).updates(ctx), results)
	case "range":
		measure(newKeySpace(nodes).ranges(), results)
	case "watch":
		measure(watches(nodes, results), results)
	case "renew":
		measure(renewals(ctx, nodes), results)
	case "lock":
		measure(contend(serviceContenders(nodes[0]), results), results)
	case "zookeeper-lock":
		measure(contend(zooKeeperContenders(nodes[0]), results), results)
	default:
		log.Fatalf("there is no operation %q; -help lists them", *op)
	}
}

// measure runs a load, and prints its results.
func measure(load load, results *recorder) {
	var stop atomic.Bool
	var running sync.WaitGroup
	for number := range load.requests {
		running.Go(func() { runClient(load, number, results, &stop) })
	}
	time.Sleep(*warmUp)

	before := currentUsage()
	results.measuring.Store(true)
	if *duration > 0 {
		time.Sleep(*duration)
		results.waitForOperations()
	} else {
		fmt.Println("measuring")
		must(io.Copy(io.Discard, os.Stdin))
	}
	results.measuring.Store(false)
	after := currentUsage()

	stop.Store(true)
	running.Wait()
	if load.cleanUp != nil {
		load.cleanUp()
	}
	check(json.NewEncoder(os.Stdout).Encode(results.report(before, after)))
}

func runClient(load load, number int, results *recorder, stop *atomic.Bool) {
	var interval time.Duration
	if *rate > 0 {
		interval = time.Duration(float64(*clients) / *rate * float64(time.Second))
	}
	// The clients are spread evenly over the interval.
	due := time.Now().Add(interval * time.Duration(number) / time.Duration(*clients))

	for ; !stop.Load(); due = due.Add(interval) {
		began := time.Now()
		if interval > 0 {
			began = waitUntil(due)
		}

		ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
		err := load.requests[number](ctx)
		cancel()

		if err != nil {
			results.fail(err)
			time.Sleep(failurePause)
		} else if !load.recordsItself {
			results.record(time.Since(began))
		}
	}
}

// waitUntil returns the time from which the latency of a request counts. If the previous reply has
// made the request late, that is the time when it was due.
func waitUntil(due time.Time) time.Time {
	wait := time.Until(due)
	if wait <= 0 {
		return due
	}
	time.Sleep(wait)
	return time.Now()
}

// connect returns a client with one connection to each node. It uses them in turn.
func connect(nodes ...string) *clientv3.Client {
	config := clientv3.Config{Endpoints: nodes, DialTimeout: requestTimeout, Logger: zap.NewNop()}
	return must(clientv3.New(config))
}

// check ends the process after an error.
func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
