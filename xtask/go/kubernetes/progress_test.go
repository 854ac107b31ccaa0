// Tests what a consistent list waits for: a progress response with the newest revision, on a watch
// whose keys do not change.

package testserver

import (
	"context"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// kube-apiserver asks for progress at this interval, and gives up after this number of requests.
const (
	progressInterval    = 100 * time.Millisecond
	progressRequestsMax = 30
)

func TestFreshProgress(t *testing.T) {
	client := RunEtcd(t, nil).Client
	ctx := clientv3.WithRequireLeader(t.Context())
	watch := client.Watch(ctx, "/quiet/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	if response := <-watch; !response.Created {
		t.Fatalf("the node did not create the watch: %v", response.Err())
	}

	for range 100 {
		written, err := client.Put(ctx, "/busy", "value")
		check(t, err)

		awaitProgress(ctx, t, client, watch, written.Header.Revision)
	}
}

// awaitProgress counts requests and not seconds, so a stall of the machine does not fail the test.
func awaitProgress(
	ctx context.Context, t *testing.T, client *clientv3.Client, watch clientv3.WatchChan, revision int64,
) {
	for range progressRequestsMax {
		check(t, client.RequestProgress(ctx))
		if reaches(t, watch, revision) {
			return
		}
	}
	t.Fatalf("no progress to revision %d after %d requests", revision, progressRequestsMax)
}

// reaches says whether the watch reports the revision before the next request is due.
func reaches(t *testing.T, watch clientv3.WatchChan, revision int64) bool {
	due := time.After(progressInterval)
	for {
		select {
		case response := <-watch:
			if !response.IsProgressNotify() {
				t.Fatalf("expected progress, and got %+v", response)
			}
			if response.Header.Revision >= revision {
				return true
			}
		case <-due:
			return false
		}
	}
}
