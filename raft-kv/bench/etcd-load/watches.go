// The load of watches: one client puts a key, waits until every watch has the event, and repeats.
// An operation is one event at one watch. Its latency counts from the start of the put.

package main

import (
	"cmp"
	"context"
	cryptorand "crypto/rand"
	"encoding/binary"
	"fmt"
	"log"
	"math/rand/v2"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// A value starts with the time of its put, in nanoseconds since the start of the load.
const timeBytes = 8

func watches(nodes []string, results *recorder) load {
	key := fmt.Sprintf("watch/%08x", rand.Uint32())
	start := time.Now()
	var missing atomic.Int64
	allReceived := make(chan struct{}, 1)

	listen := func(responses clientv3.WatchChan) {
		for response := range responses {
			check(response.Err())
			for _, event := range response.Events {
				sent := time.Duration(binary.LittleEndian.Uint64(event.Kv.Value))
				results.record(time.Since(start) - sent)
				if missing.Add(-1) == 0 {
					allReceived <- struct{}{}
				}
			}
		}
	}

	// The watches of a client share a stream, which stays on one node. So each client gets one node.
	var watchers []*clientv3.Client
	for number := range cmp.Or(*connections, len(nodes)) {
		watchers = append(watchers, connect(nodes[number%len(nodes)]))
	}
	for number := range *clients {
		// This returns when the node has created the watch.
		go listen(watchers[number%len(watchers)].Watch(context.Background(), key))
	}

	writer := connect(nodes...)
	value := make([]byte, max(timeBytes, *valueSize))
	must(cryptorand.Read(value))
	put := func(ctx context.Context) error {
		missing.Store(int64(*clients))
		binary.LittleEndian.PutUint64(value, uint64(time.Since(start)))
		// After a failed put, it would be unknown how many events to expect.
		must(writer.Put(ctx, key, string(value)))

		select {
		case <-allReceived:
		case <-ctx.Done():
			log.Fatalf("%d watches have not received an event", missing.Load())
		}
		return nil
	}
	return load{requests: []request{put}, recordsItself: true}
}
