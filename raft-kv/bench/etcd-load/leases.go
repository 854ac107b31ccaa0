// The load of renewals: each client renews one lease at the leader. All of them share a stream, as
// with KeepAlive of etcd's client.

package main

import (
	"context"
	"log"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	leaseSeconds = 120
	// The number of leases that are granted or revoked at the same time.
	leasesAtOnce = 256
)

func renewals(ctx context.Context, nodes []string) load {
	client := connect(leader(ctx, nodes))
	leases := make([]int64, *clients)
	forEachClient(func(number int) {
		leases[number] = int64(must(client.Grant(ctx, leaseSeconds)).ID)
	})
	renewed := make(map[int64]chan struct{})
	for _, lease := range leases {
		renewed[lease] = make(chan struct{}, 1)
	}

	service := pb.NewLeaseClient(client.ActiveConnection())
	stream := must(service.LeaseKeepAlive(clientv3.WithRequireLeader(context.Background())))
	go func() {
		for {
			response := must(stream.Recv())
			if response.TTL <= 0 {
				log.Fatalf("the lease %x has ended although it was renewed", response.ID)
			}
			renewed[response.ID] <- struct{}{}
		}
	}()

	var renewals load
	var sending sync.Mutex
	for _, lease := range leases {
		renewals.requests = append(renewals.requests, func(ctx context.Context) error {
			sending.Lock()
			check(stream.Send(&pb.LeaseKeepAliveRequest{ID: lease}))
			sending.Unlock()

			select {
			case <-renewed[lease]:
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		})
	}

	// Otherwise the leases would expire during a later measurement.
	renewals.cleanUp = func() {
		ctx, cancel := context.WithTimeout(context.Background(), setUpTimeout)
		defer cancel()
		forEachClient(func(number int) {
			must(client.Revoke(ctx, clientv3.LeaseID(leases[number])))
		})
	}
	return renewals
}

// leader returns the address of the node that leads.
func leader(ctx context.Context, nodes []string) string {
	client := connect(nodes...)
	defer client.Close()

	for _, node := range nodes {
		status := must(client.Status(ctx, node))
		if status.Leader == status.Header.MemberId {
			return node
		}
	}
	log.Fatal("none of the nodes is the leader")
	return ""
}

// forEachClient calls a function with the number of each client, and waits for all calls.
func forEachClient(work func(number int)) {
	var workers sync.WaitGroup
	for first := range leasesAtOnce {
		workers.Go(func() {
			for number := first; number < *clients; number += leasesAtOnce {
				work(number)
			}
		})
	}
	workers.Wait()
}
