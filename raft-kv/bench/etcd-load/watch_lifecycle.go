// The loads that create and cancel watches, and that start them at a past revision.

package main

import (
	"context"
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// watchPrefix returns when the node has created the watch.
func watchPrefix(client *clientv3.Client, prefix string) clientv3.WatchChan {
	responses := client.Watch(unlimited, prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	expect("whether the watch was created", nextResponse(responses).Created, true)
	return responses
}

func nextResponse(responses clientv3.WatchChan) clientv3.WatchResponse {
	response, isOpen := <-responses
	check(response.Err())
	expect("whether the watch is open", isOpen, true)
	return response
}

// receive waits for exactly that many events, and passes each to inspect.
func receive(responses clientv3.WatchChan, events int, inspect func(*clientv3.Event)) {
	received := 0
	for received < events {
		for _, event := range nextResponse(responses).Events {
			inspect(event)
			received++
		}
	}
	expect("the number of events", received, events)
}

// watchConnections open -count connections, each with a watch.
func (s keySpace) watchConnections() load {
	return onceEach(*count, func(number int) { watchPrefix(connect(s.nodes[number%len(s.nodes)]), *prefix) })
}

// watchCreations watch the name of each key as a prefix, on one stream.
func (s keySpace) watchCreations() load {
	return onceEach(*keys, func(key int) { watchPrefix(s.client, s.names[key]) })
}

// watchedPuts put a key and wait for its event, while each key has a watch of its prefix.
func (s keySpace) watchedPuts() load {
	keysEach := keysOfEachClient()
	watches := make([]clientv3.WatchChan, *keys)
	for key := range watches {
		watches[key] = watchPrefix(s.client, s.names[key])
	}

	return repeat(func(client int) {
		key := client*keysEach + rand.IntN(keysEach)
		written := must(s.client.Put(unlimited, s.names[key], s.randomValue())).Header.Revision
		receive(watches[key], 1, func(event *clientv3.Event) {
			expect("the revision of an event", event.Kv.ModRevision, written)
		})
	})
}

// watchCancellations use a plain stream, because etcd's client does not wait for the confirmations.
func (s keySpace) watchCancellations() load {
	stream := must(pb.NewWatchClient(s.client.ActiveConnection()).Watch(unlimited))
	var ids []int64
	for _, name := range s.names[:*keys] {
		creation := &pb.WatchCreateRequest{Key: []byte(name), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(name))}
		check(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: creation}}))
		created := must(stream.Recv())
		expect("whether the watch was created", created.Created && !created.Canceled, true)
		ids = append(ids, created.WatchId)
	}

	return once(len(ids), func() {
		go func() {
			for _, id := range ids {
				cancellation := &pb.WatchCancelRequest{WatchId: id}
				check(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: cancellation}}))
			}
		}()
		for range ids {
			expect("whether the watch was cancelled", must(stream.Recv()).Canceled, true)
		}
	})
}

// replay receives the events of -op put-series, which has run after -revision.
func (s keySpace) replay(key string, events int, options ...clientv3.OpOption) load {
	options = append(options, clientv3.WithRev(*revision+1))
	wantsPrevious := clientv3.OpGet(key, options...).IsPrevKV()

	return repeat(func(int) {
		ctx, cancel := context.WithCancel(unlimited)
		defer cancel()

		last := *revision
		receive(s.client.Watch(ctx, key, options...), events, func(event *clientv3.Event) {
			expect("whether the revisions rise", event.Kv.ModRevision > last, true)
			expect("whether an event has the previous value", event.PrevKv != nil, wantsPrevious && event.IsModify())
			last = event.Kv.ModRevision
		})
	})
}

func (s keySpace) replays() load {
	return s.replay(*prefix, *count, clientv3.WithPrefix())
}

func (s keySpace) replaysWithPrevious() load {
	return s.replay(*prefix, *count, clientv3.WithPrefix(), clientv3.WithPrevKV())
}

// replaysOfOneKey watch the key of the last put, so that they need the whole history.
func (s keySpace) replaysOfOneKey() load {
	lastPut := *count - 1
	return s.replay(s.names[lastPut%*keys], lastPut / *keys + 1)
}
