// Contenders for one lock: of etcd's lock service, of its Go client, or of ZooKeeper.

package main

import (
	"context"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	"github.com/go-zookeeper/zk"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// The lease or the session of a contender outlasts the measurement.
const contenderTTL = 4 * time.Minute

// A contender takes and releases the lock.
type contender struct {
	lock, unlock func() error
	// It ends the lease or the session.
	leave func()
}

// contend lets each contender take the lock, hold it, release it and queue again. An operation lasts
// from the start of a release until the next holder knows. With one contender, that is a release and
// an acquisition.
func contend(newContender func(name string) contender, results *recorder) load {
	name := fmt.Sprintf("lock-%d", time.Now().UnixNano())
	var held atomic.Bool
	var releasedAt atomic.Pointer[time.Time]

	var contenders []contender
	var requests []request
	for range *clients {
		own := newContender(name)
		contenders = append(contenders, own)
		requests = append(requests, func(context.Context) error {
			// After a failure, the contender may still be in the queue.
			check(own.lock())
			if held.Swap(true) {
				log.Fatal("two contenders hold the lock")
			}
			if released := releasedAt.Load(); released != nil {
				results.record(time.Since(*released))
			}

			time.Sleep(*hold)
			held.Store(false)
			releasedAt.Store(new(time.Now()))
			check(own.unlock())
			return nil
		})
	}

	cleanUp := func() {
		for _, own := range contenders {
			own.leave()
		}
	}
	return load{requests: requests, recordsItself: true, cleanUp: cleanUp}
}

// serviceContenders use the lock service of one node, each with a lease of its own.
func serviceContenders(node string) func(name string) contender {
	ctx := context.Background()
	client := connect(node)
	service := v3lockpb.NewLockClient(client.ActiveConnection())

	return func(name string) contender {
		lease := must(client.Grant(ctx, int64(contenderTTL.Seconds()))).ID
		var key []byte
		return contender{
			lock: func() error {
				locked, err := service.Lock(ctx, &v3lockpb.LockRequest{Name: []byte(name), Lease: int64(lease)})
				key = locked.GetKey()
				return err
			},
			unlock: func() error {
				_, err := service.Unlock(ctx, &v3lockpb.UnlockRequest{Key: key})
				return err
			},
			leave: func() { must(client.Revoke(ctx, lease)) },
		}
	}
}

// mutexContenders use the recipe of etcd's Go client at all nodes, each with a session of its own.
func mutexContenders(nodes []string) func(name string) contender {
	client := connect(nodes...)

	return func(name string) contender {
		session := must(concurrency.NewSession(client))
		mutex := concurrency.NewMutex(session, name)
		return contender{
			lock:   func() error { return mutex.Lock(unlimited) },
			unlock: func() error { return mutex.Unlock(unlimited) },
			leave:  func() { check(session.Close()) },
		}
	}
}

// zooKeeperContenders use ZooKeeper's recipe at one node. Each has a session of its own, because in
// a shared session, its reads would wait for the writes of the others.
func zooKeeperContenders(node string) func(name string) contender {
	return func(name string) contender {
		session, events, err := zk.Connect([]string{node}, contenderTTL, zk.WithLogInfo(false))
		check(err)
		for timeout := time.After(setUpTimeout); session.State() != zk.StateHasSession; {
			select {
			case <-events:
			case <-timeout:
				log.Fatalf("%s opens no session", node)
			}
		}

		mutex := zk.NewLock(session, "/"+name, zk.WorldACL(zk.PermAll))
		return contender{lock: mutex.Lock, unlock: mutex.Unlock, leave: session.Close}
	}
}
