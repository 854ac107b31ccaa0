// The loads that grant, inspect and end leases. Those that inspect or revoke leases expect that the
// cluster has exactly -count of them, from -op grant or -op fill-lease.

package main

import (
	"math/rand/v2"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// Such a lease lasts until later loads have used it.
	longLeaseSeconds = 3600
	expirySeconds    = 5
)

func (s keySpace) grant(seconds int64) clientv3.LeaseID {
	granted := must(s.client.Grant(unlimited, seconds))
	expect("the TTL of a new lease", granted.TTL, seconds)
	return granted.ID
}

// leases lists all leases, and checks their number.
func (s keySpace) leases(wanted int) []clientv3.LeaseStatus {
	leases := must(s.client.Leases(unlimited)).Leases
	expect("the number of leases", len(leases), wanted)
	return leases
}

// withRandomLease returns a load in which each request is about one of the existing leases.
func (s keySpace) withRandomLease(send func(clientv3.LeaseID)) load {
	leases := s.leases(*count)
	return repeat(func(int) { send(leases[rand.IntN(len(leases))].ID) })
}

func (s keySpace) grants() load {
	return onceEach(*count, func(int) { s.grant(longLeaseSeconds) })
}

func (s keySpace) shortLeases() load {
	return repeat(func(int) { must(s.client.Revoke(unlimited, s.grant(leaseSeconds))) })
}

// fillLease writes every key once, with the same new lease.
func (s keySpace) fillLease() load {
	return s.fillWith(clientv3.WithLease(s.grant(longLeaseSeconds)))
}

func (s keySpace) revocations() load {
	leases := s.leases(*count)
	revocations := once(len(leases), func() {
		inParallel(len(leases), *clients, func(number int) { must(s.client.Revoke(unlimited, leases[number].ID)) })
		s.awaitAllNodes()
	})

	revocations.cleanUp = func() {
		s.leases(0)
		s.expectNoKeys()
	}
	return revocations
}

func (s keySpace) leaseLists() load {
	return repeat(func(int) { s.leases(*count) })
}

func (s keySpace) timesToLive() load {
	return s.withRandomLease(func(lease clientv3.LeaseID) {
		expect("the granted TTL", must(s.client.TimeToLive(unlimited, lease)).GrantedTTL, longLeaseSeconds)
	})
}

func (s keySpace) timesToLiveWithKeys() load {
	return s.withRandomLease(func(lease clientv3.LeaseID) {
		attached := must(s.client.TimeToLive(unlimited, lease, clientv3.WithAttachedKeys())).Keys
		expect("the number of a lease's keys", len(attached), *keys)
	})
}

// singleRenewals open a stream for each renewal.
func (s keySpace) singleRenewals() load {
	return s.withRandomLease(func(lease clientv3.LeaseID) {
		expect("the TTL after a renewal", must(s.client.KeepAliveOnce(unlimited, lease)).TTL, longLeaseSeconds)
	})
}

// expiries give each key a lease. The operation lasts from the last put until all keys are gone.
func (s keySpace) expiries() load {
	deletions := s.client.Watch(unlimited, *prefix, clientv3.WithPrefix(), clientv3.WithFilterPut())
	inParallel(*keys, *clients, func(key int) {
		must(s.client.Put(unlimited, s.names[key], s.randomValue(), clientv3.WithLease(s.grant(expirySeconds))))
	})

	expiries := once(1, func() {
		receive(deletions, *keys, func(event *clientv3.Event) {
			expect("the type of an event", event.Type, clientv3.EventTypeDelete)
		})
	})
	expiries.cleanUp = s.expectNoKeys
	return expiries
}
