// The loads that write and read keys, at all nodes. Those that read expect that the keys exist.

package main

import (
	"context"
	cryptorand "crypto/rand"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// The limits for a transaction that fills the cluster. etcd rejects much larger ones.
	fillKeysMax  = 128
	fillBytesMax = 512 << 10
	// The number of these transactions at the same time.
	fillsAtOnce = 8
	// Values are cut from this many random bytes, so that nothing on the way can compress them.
	randomBytes = 8 << 20
)

type keySpace struct {
	nodes  []string
	client *clientv3.Client
	// The name of each key, and then the end of their range.
	names  []string
	random string
}

func newKeySpace(nodes []string) keySpace {
	// A name has 16 bytes after -prefix. Each size of values has its own keys.
	names := make([]string, *keys+1)
	for key := range names {
		names[key] = fmt.Sprintf("%s%07d/%08d", *prefix, *valueSize, key)
	}

	random := make([]byte, randomBytes+*valueSize)
	must(cryptorand.Read(random))

	space := keySpace{nodes, connect(nodes...), names, string(random)}
	// A new client has not connected to all nodes during the first round.
	space.awaitAllNodes()
	space.awaitAllNodes()
	return space
}

// awaitAllNodes reads through each node, which then has applied all earlier writes.
func (s keySpace) awaitAllNodes() {
	ctx, cancel := context.WithTimeout(context.Background(), setUpTimeout)
	defer cancel()

	for range s.nodes {
		must(s.client.Get(ctx, s.names[*keys]))
	}
}

func (s keySpace) expectNoKeys() {
	left := must(s.client.Get(unlimited, *prefix, clientv3.WithPrefix(), clientv3.WithCountOnly()))
	expect("the number of remaining keys", left.Count, 0)
}

// keysOfEachClient is the number of keys that a client gets if no two of them may share one.
func keysOfEachClient() int {
	if *keys < *clients {
		log.Fatal("-keys must be at least -clients")
	}
	return *keys / *clients
}

func (s keySpace) randomName() string {
	return s.names[rand.IntN(*keys)]
}

func (s keySpace) randomValue() string {
	start := rand.IntN(randomBytes)
	return s.random[start : start+*valueSize]
}

// fill writes every key once.
func (s keySpace) fill() load {
	return s.fillWith()
}

func (s keySpace) fillWith(options ...clientv3.OpOption) load {
	step := max(1, min(fillKeysMax, fillBytesMax / *valueSize))
	batches := slices.Collect(slices.Chunk(s.names[:*keys], step))

	return once(*keys, func() {
		inParallel(len(batches), fillsAtOnce, func(batch int) {
			var puts []clientv3.Op
			for _, name := range batches[batch] {
				puts = append(puts, clientv3.OpPut(name, s.randomValue(), options...))
			}
			must(s.client.Txn(unlimited).Then(puts...).Commit())
		})
	})
}

// putSeries makes -count puts, to one key after the other.
func (s keySpace) putSeries() load {
	return onceEach(*count, func(number int) {
		must(s.client.Put(unlimited, s.names[number%*keys], s.randomValue()))
	})
}

// deletion deletes all keys with one request, and waits until each node has applied it.
func (s keySpace) deletion() load {
	return once(1, func() {
		deleted := must(s.client.Delete(unlimited, *prefix, clientv3.WithPrefix())).Deleted
		expect("the number of deleted keys", deleted, int64(*keys))
		s.awaitAllNodes()
	})
}

// everyClient returns a load in which all clients do the same.
func everyClient(send request) load {
	return load{requests: slices.Repeat([]request{send}, *clients)}
}

func (s keySpace) puts() load {
	return everyClient(func(ctx context.Context) error {
		_, err := s.client.Put(ctx, s.randomName(), s.randomValue())
		return err
	})
}

// gets are linearizable, and so are ranges.
func (s keySpace) gets() load {
	return everyClient(func(ctx context.Context) error {
		name := s.randomName()
		found, err := s.client.Get(ctx, name, clientv3.WithRev(*revision))
		if err == nil {
			expect("the number of keys in a response", len(found.Kvs), 1)
			expectItem(found.Kvs[0], name, *valueSize)
		}
		return err
	})
}

func (s keySpace) ranges() load {
	if *keys < *rangeKeys {
		log.Fatal("-keys must be at least -range-keys")
	}

	return everyClient(func(ctx context.Context) error {
		first := rand.IntN(*keys - *rangeKeys + 1)
		found, err := s.client.Get(ctx, s.names[first], clientv3.WithRange(s.names[first+*rangeKeys]))
		if err == nil && len(found.Kvs) != *rangeKeys {
			log.Fatalf("a range of %d keys has returned %d", *rangeKeys, len(found.Kvs))
		}
		return err
	})
}

// updates are the transactions of Kubernetes: put a key if it is unchanged, and otherwise get it.
// Each client has its own keys, so it knows their revisions.
func (s keySpace) updates(ctx context.Context) load {
	keysEach := keysOfEachClient()
	revisions := s.revisions(ctx)

	var updates load
	for client := range *clients {
		updates.requests = append(updates.requests, func(ctx context.Context) error {
			key := client*keysEach + rand.IntN(keysEach)
			name := s.names[key]
			reply, err := s.client.Txn(ctx).
				If(clientv3.Compare(clientv3.ModRevision(name), "=", revisions[key])).
				Then(clientv3.OpPut(name, s.randomValue())).
				Else(clientv3.OpGet(name)).
				Commit()
			if err != nil {
				return err
			}

			// An earlier update may have been applied although its request failed.
			if !reply.Succeeded {
				revisions[key] = reply.Responses[0].GetResponseRange().Kvs[0].ModRevision
				return fmt.Errorf("the key %s has changed unexpectedly", name)
			}
			revisions[key] = reply.Header.Revision
			return nil
		})
	}
	return updates
}

// revisions returns for each key when it was last written.
func (s keySpace) revisions(ctx context.Context) []int64 {
	const pageKeys = 10000

	var revisions []int64
	for first := 0; first < *keys; first += pageKeys {
		end := clientv3.WithRange(s.names[min(first+pageKeys, *keys)])
		for _, item := range must(s.client.Get(ctx, s.names[first], end, clientv3.WithKeysOnly())).Kvs {
			revisions = append(revisions, item.ModRevision)
		}
	}

	if len(revisions) != *keys {
		log.Fatalf("only %d of %d keys exist; run -op fill first", len(revisions), *keys)
	}
	return revisions
}
