// The loads that renew leases at the leader, on streams that stay open.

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

// renewals let each client renew one lease. All of them share a stream, as with KeepAlive of etcd's
// client.
func renewals(ctx context.Context, nodes []string) load {
	client := connect(leader(ctx, nodes))
	leases := make([]int64, *clients)
	inParallel(*clients, leasesAtOnce, func(number int) {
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
		inParallel(*clients, leasesAtOnce, func(number int) {
			must(client.Revoke(ctx, clientv3.LeaseID(leases[number])))
		})
	}
	return renewals
}

// streamRenewals give each client a stream of its own. All of them renew the same lease.
func (s keySpace) streamRenewals() load {
	renewal := &pb.LeaseKeepAliveRequest{ID: int64(s.grant(longLeaseSeconds))}
	service := pb.NewLeaseClient(connect(leader(unlimited, s.nodes)).ActiveConnection())
	var streams []pb.Lease_LeaseKeepAliveClient
	for range *clients {
		streams = append(streams, must(service.LeaseKeepAlive(unlimited)))
	}

	return repeat(func(client int) {
		check(streams[client].Send(renewal))
		expect("the TTL after a renewal", must(streams[client].Recv()).TTL, longLeaseSeconds)
	})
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
