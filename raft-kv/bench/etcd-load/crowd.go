package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

const (
	crowdTTLSeconds = 10
	// How many clients of a crowd connect at the same time.
	crowdConnectsMax = 24
)

// crowd lets each client hold a lock of its own. It then obeys the lines of its input, and answers
// each with the number of lost locks. After the line "read", each client first reads once.
func crowd(nodes []string) {
	all := make([]*clientv3.Client, *clients)
	var lost atomic.Int64

	inParallel(len(all), crowdConnectsMax, func(number int) {
		certificate := tlsConfig(fmt.Sprint(*tlsDir, number))
		config := clientv3.Config{Endpoints: nodes, TLS: certificate, Logger: zap.NewNop()}
		all[number] = must(clientv3.New(config))
		session := must(concurrency.NewSession(all[number], concurrency.WithTTL(crowdTTLSeconds)))
		check(concurrency.NewMutex(session, fmt.Sprint("lock", number)).Lock(context.Background()))
		go func() {
			<-session.Done()
			lost.Add(1)
		}()
	})

	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		if input.Text() == "read" {
			inParallel(len(all), len(all), func(number int) { readUntilServed(all[number]) })
		}
		fmt.Println(lost.Load())
	}
}

func readUntilServed(client *clientv3.Client) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	for {
		if _, err := client.Get(ctx, "none"); err == nil {
			return
		}
		check(ctx.Err())
		time.Sleep(failurePause)
	}
}
