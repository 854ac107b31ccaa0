// Command etcd-load drives a cluster through etcd's Go client, and prints one line of JSON.
// For locks, it also drives ZooKeeper.
//
// Each client sends its next request when it has the previous reply or, with -rate, when the
// request is due. A failed request is counted, unless -whole is set. A wrong reply ends the
// process, because the results of such a cluster are useless.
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
)

var (
	endpoints = flag.String("endpoints", "127.0.0.1:2379", "addresses of the nodes, separated by commas")
	pids      = flag.String("pids", "", "process ids of the nodes, separated by commas")
	op        = flag.String("op", "put", "a load of operations.go, or crowd, which holds locks and measures nothing")
	clients   = flag.Int("clients", 64, "number of requests at the same time; for watch, the number of watches")
	rate      = flag.Float64("rate", 0, "requests per second of all clients; 0 for as many as possible")
	keys      = flag.Int("keys", 20000, "number of keys")
	valueSize = flag.Int("value-size", 256, "bytes of a value")
	rangeKeys = flag.Int("range-keys", 500, "number of keys in a range")
	hold      = flag.Duration("hold", 0, "time for which a contender holds the lock")
	tlsDir    = flag.String("tls-dir", "", "directory of certificates; for crowd, each client's, without its number at the end")
	warmUp    = flag.Duration("warm-up", time.Second, "time of load before the measurement")
	duration  = flag.Duration("duration", 0, "time of the measurement; with 0, print \"measuring\" and go on until standard input ends")

	whole       = flag.Bool("whole", false, "measure from the first request to the last reply, and end after any failure")
	settle      = flag.Duration("settle", 0, "time after the last reply in which the servers' CPU time still counts")
	prefix      = flag.String("prefix", "", "start of all keys")
	revision    = flag.Int64("revision", 0, "past revision at which to read, or after which to watch")
	count       = flag.Int("count", 1, "number of puts, leases, watches, roles or seconds, for the loads that need one")
	first       = flag.Int("first", 0, "for add-roles, the number of the first new role")
	user        = flag.String("user", "", "user to log in as")
	connections = flag.Int("connections", 0, "for watch, the number of connections; 0 for one to each node")
	reconnect   = flag.Bool("reconnect", false, "open a new connection for each HTTP request")
	path        = flag.String("path", "/health", "for http, the path to get")
	expected    = flag.String("expect", "", "for http and command, a text that the response must contain")
)

const (
	requestTimeout = 10 * time.Second
	setUpTimeout   = time.Minute
	// Many requests have no time limit of their own, so a measurement of whole requests has this one.
	processTimeout = 10 * time.Minute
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
	// If set, each request counts as that many operations.
	operationsEach int
	// Whether each client sends only one request, without a warm-up.
	isOnce bool
	// If set, it runs after the measurement, to check the outcome or to prepare for the next load.
	cleanUp func()
}

func main() {
	log.SetFlags(0)
	log.SetPrefix("etcd-load: ")
	flag.Parse()
	if min(*clients, *keys, *valueSize, *rangeKeys, *count) < 1 {
		log.Fatal("-clients, -keys, -value-size, -range-keys and -count must be at least 1")
	}

	nodes := strings.Split(*endpoints, ",")
	if *op == "crowd" {
		crowd(nodes)
		return
	}

	measure := measureWindow
	if *whole {
		measure = measureWhole
		time.AfterFunc(processTimeout, func() { log.Fatalf("the load has not ended after %v", processTimeout) })
	}

	results := new(recorder)
	load := newLoad(nodes, results)
	if load.isOnce && !*whole {
		log.Fatalf("-op %s cannot be repeated, so it needs -whole", *op)
	}
	before, after := measure(load, results)
	if load.cleanUp != nil {
		load.cleanUp()
	}
	check(json.NewEncoder(os.Stdout).Encode(results.report(before, after, max(1, load.operationsEach))))
}

// measureWindow runs a steady load, and returns the usage at the start and the end of a part of it.
func measureWindow(load load, results *recorder) (before, after usage) {
	var stop atomic.Bool
	var running sync.WaitGroup
	for number := range load.requests {
		running.Go(func() { runClient(load, number, results, &stop) })
	}
	time.Sleep(*warmUp)

	before = currentUsage()
	results.measuring.Store(true)
	if *duration > 0 {
		time.Sleep(*duration)
		results.waitForOperations()
	} else {
		fmt.Println("measuring")
		must(io.Copy(io.Discard, os.Stdin))
	}
	results.measuring.Store(false)
	after = currentUsage()

	stop.Store(true)
	running.Wait()
	return before, after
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
