// The loads that -op can name.

package main

import (
	"context"
	"log"
)

// keySpaceLoads are the loads that use one client for all nodes.
var keySpaceLoads = map[string]func(keySpace) load{
	"fill":       keySpace.fill,
	"put":        keySpace.puts,
	"put-series": keySpace.putSeries,
	"get":        keySpace.gets,
	"range":      keySpace.ranges,
	"delete":     keySpace.deletion,

	"list":       keySpace.lists,
	"list-keys":  keySpace.listsWithoutValues,
	"count":      keySpace.counts,
	"first-page": keySpace.firstPages,
	"all-pages":  keySpace.allPages,
	"last":       keySpace.lastKeys,
	"newest":     keySpace.newestKeys,
	"filter":     keySpace.filters,

	"grant":             keySpace.grants,
	"revoke":            keySpace.revocations,
	"grant-and-revoke":  keySpace.shortLeases,
	"fill-lease":        keySpace.fillLease,
	"time-to-live":      keySpace.timesToLive,
	"time-to-live-keys": keySpace.timesToLiveWithKeys,
	"renew-once":        keySpace.singleRenewals,
	"renew-streams":     keySpace.streamRenewals,
	"list-leases":       keySpace.leaseLists,
	"expire":            keySpace.expiries,

	"connect-watches": keySpace.watchConnections,
	"create-watches":  keySpace.watchCreations,
	"cancel-watches":  keySpace.watchCancellations,
	"put-watched":     keySpace.watchedPuts,
	"replay":          keySpace.replays,
	"replay-previous": keySpace.replaysWithPrevious,
	"replay-key":      keySpace.replaysOfOneKey,

	"json-put":            keySpace.jsonPuts,
	"json-get":            keySpace.jsonGets,
	"json-list":           keySpace.jsonLists,
	"json-txn":            keySpace.jsonCreations,
	"json-renew":          keySpace.jsonRenewals,
	"json-replay":         keySpace.jsonReplays,
	"json-create-watches": keySpace.jsonWatchCreations,
	"json-watch":          keySpace.jsonEvents,

	"enable-auth": keySpace.enableAuthentication,
	"add-roles":   keySpace.addRoles,
	"deny":        keySpace.denial,
	"get-role":    keySpace.roleGets,
	"list-users":  keySpace.userLists,
	"login":       keySpace.logins,

	"status":       keySpace.statuses,
	"list-members": keySpace.memberLists,
	"list-alarms":  keySpace.alarmLists,
}

// newLoad prepares the load of -op.
func newLoad(nodes []string, results *recorder) load {
	if prepare, found := keySpaceLoads[*op]; found {
		return prepare(newKeySpace(nodes))
	}

	ctx, cancel := context.WithTimeout(context.Background(), setUpTimeout)
	defer cancel()
	switch *op {
	case "txn":
		return newKeySpace(nodes).updates(ctx)
	case "watch":
		return watches(nodes, results)
	case "renew":
		return renewals(ctx, nodes)
	case "lock":
		return contend(serviceContenders(nodes[0]), results)
	case "mutex":
		return contend(mutexContenders(nodes), results)
	case "json-lock":
		return contend(lockService.contenders(nodes), results)
	case "json-election":
		return contend(electionService.contenders(nodes), results)
	case "zookeeper-lock":
		return contend(zooKeeperContenders(nodes[0]), results)
	case "http":
		return pathRequests(nodes)
	case "command", "command-once":
		return commands(*op == "command-once")
	case "idle":
		return idleSeconds()
	}
	log.Fatalf("there is no operation %q; operations.go lists them", *op)
	return load{}
}
