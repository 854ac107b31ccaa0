// The loads that ask about the cluster instead of its keys.

package main

import (
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// idleSeconds sends nothing for -count seconds.
func idleSeconds() load {
	return once(*count, func() { time.Sleep(time.Duration(*count) * time.Second) })
}

func (s keySpace) statuses() load {
	// The client's own method would open a connection for each call.
	service := pb.NewMaintenanceClient(s.client.ActiveConnection())
	return repeat(func(int) {
		status := must(service.Status(unlimited, &pb.StatusRequest{}))
		expect("whether the status names a leader", status.Leader != 0, true)
	})
}

func (s keySpace) memberLists() load {
	return repeat(func(int) {
		expect("the number of members", len(must(s.client.MemberList(unlimited)).Members), len(s.nodes))
	})
}

func (s keySpace) alarmLists() load {
	return repeat(func(int) {
		expect("the number of alarms", len(must(s.client.AlarmList(unlimited)).Alarms), 0)
	})
}
