// The loads that read and write random keys, at all nodes. They expect that the keys exist.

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
	// Values are cut from this many random bytes, so that nothing on the way can compress them.
	randomBytes = 8 << 20
)

type keySpace struct {
	client *clientv3.Client
	// The name of each key, and then the end of their range.
	names  []string
	random string
}

func newKeySpace(nodes []string) keySpace {
	// A name has 16 bytes. Each size of values has its own keys.
	names := make([]string, *keys+1)
	for key := range names {
		names[key] = fmt.Sprintf("%07d/%08d", *valueSize, key)
	}

	random := make([]byte, randomBytes+*valueSize)
	must(cryptorand.Read(random))
	return keySpace{connect(nodes...), names, string(random)}
}

func (s keySpace) randomName() string {
	return s.names[rand.IntN(*keys)]
}

func (s keySpace) randomValue() string {
	start := rand.IntN(randomBytes)
	return s.random[start : start+*valueSize]
}

// fill writes every key once.
func (s keySpace) fill(ctx context.Context) {
	step := max(1, min(fillKeysMax, fillBytesMax / *valueSize))
	for names := range slices.Chunk(s.names[:*keys], step) {
		var puts []clientv3.Op
		for _, name := range names {
			puts = append(puts, clientv3.OpPut(name, s.randomValue()))
		}
		must(s.client.Txn(ctx).Then(puts...).Commit())
	}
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
		found, err := s.client.Get(ctx, name)
		if err == nil && (len(found.Kvs) != 1 || len(found.Kvs[0].Value) != *valueSize) {
			log.Fatalf("the key %s is missing, or its value has the wrong size", name)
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
	keysEach := *keys / *clients
	if keysEach == 0 {
		log.Fatal("-keys must be at least -clients")
	}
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
