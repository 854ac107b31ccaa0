// The loads of HTTP: etcd's JSON gateway, and the paths for monitoring.
//
// Most responses are only searched for their fields, because decoding them would cost the client
// more than the request costs the servers.

package main

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"sync/atomic"
)

// An object is a JSON object. It encodes []byte as base64, which the gateway expects.
type object = map[string]any

// A gateway sends each request to a random node.
type gateway struct {
	nodes  []string
	client *http.Client
}

func newGateway(nodes []string) gateway {
	transport := &http.Transport{
		MaxIdleConnsPerHost: *clients,
		DisableKeepAlives:   *reconnect,
		DisableCompression:  true,
	}
	return gateway{nodes, &http.Client{Transport: transport}}
}

func (g gateway) url(path string) string {
	return "http://" + g.nodes[rand.IntN(len(g.nodes))] + path
}

// open sends a request, and returns the body of the response while it still arrives.
func (g gateway) open(method string, request object) io.ReadCloser {
	body := bytes.NewReader(must(json.Marshal(request)))
	return successfulBody(must(g.client.Post(g.url("/v3/"+method), "application/json", body)))
}

func (g gateway) call(method string, request object) []byte {
	return readAndClose(g.open(method, request))
}

func successfulBody(response *http.Response) io.ReadCloser {
	if response.StatusCode != http.StatusOK {
		log.Fatalf("%s: %s: %.300s", response.Request.URL, response.Status, readAndClose(response.Body))
	}
	return response.Body
}

func readAndClose(body io.ReadCloser) []byte {
	defer body.Close()
	return must(io.ReadAll(body))
}

// pathRequests get -path from the first node.
func pathRequests(nodes []string) load {
	web := newGateway(nodes[:1])
	return repeat(func(int) {
		body := successfulBody(must(web.client.Get(web.url(*path))))
		expectText(readAndClose(body), *expected, 1)
	})
}

// jsonRange selects the keys with numbers below end.
func (s keySpace) jsonRange(end int) object {
	return object{"key": []byte(s.names[0]), "range_end": []byte(s.names[end])}
}

func (s keySpace) jsonPuts() load {
	web := newGateway(s.nodes)
	return repeat(func(int) {
		put := object{"key": []byte(s.randomName()), "value": []byte(s.randomValue())}
		expectText(web.call("kv/put", put), `"revision":`, 1)
	})
}

func (s keySpace) jsonGets() load {
	web := newGateway(s.nodes)
	return repeat(func(int) {
		expectText(web.call("kv/range", object{"key": []byte(s.randomName())}), `"value":`, 1)
	})
}

func (s keySpace) jsonLists() load {
	web := newGateway(s.nodes)
	return repeat(func(int) {
		expectText(web.call("kv/range", s.jsonRange(*rangeKeys)), `"value":`, *rangeKeys)
	})
}

// jsonCreations are transactions that put a new key unless it exists.
func (s keySpace) jsonCreations() load {
	web := newGateway(s.nodes)
	var created atomic.Int64

	return repeat(func(int) {
		key := fmt.Append(nil, *prefix, created.Add(1))
		transaction := object{
			"compare": []object{{"key": key, "target": "CREATE", "create_revision": 0}},
			"success": []object{{"request_put": object{"key": key, "value": []byte(s.randomValue())}}},
		}
		expectText(web.call("kv/txn", transaction), `"succeeded":true`, 1)
	})
}

func (s keySpace) jsonRenewals() load {
	web := newGateway(s.nodes)
	renewal := object{"ID": fmt.Sprint(s.grant(longLeaseSeconds))}
	renewed := fmt.Sprintf(`"TTL":"%d"`, longLeaseSeconds)
	return repeat(func(int) { expectText(web.call("lease/keepalive", renewal), renewed, 1) })
}

// A jsonWatch has a connection of its own.
type jsonWatch struct {
	io.Closer
	lines *bufio.Reader
}

// watch returns when the node has created the watch.
func (g gateway) watch(request object) jsonWatch {
	body := g.open("watch", object{"create_request": request})
	watch := jsonWatch{body, bufio.NewReaderSize(body, 64<<10)}
	expectText(must(watch.lines.ReadBytes('\n')), `"created":true`, 1)
	return watch
}

func (w jsonWatch) receive(events int) {
	const event = `"kv":`

	received := 0
	for received < events {
		line := must(w.lines.ReadBytes('\n'))
		expectText(line, event, 1)
		received += bytes.Count(line, []byte(event))
	}
	expect("the number of events", received, events)
}

// jsonReplays receive the events of -op fill, which has run after -revision.
func (s keySpace) jsonReplays() load {
	web := newGateway(s.nodes)
	request := s.jsonRange(*keys)
	request["start_revision"] = *revision + 1

	replays := repeat(func(int) {
		watch := web.watch(request)
		watch.receive(*keys)
		check(watch.Close())
	})
	replays.operationsEach = *keys
	return replays
}

func (s keySpace) jsonWatchCreations() load {
	web := newGateway(s.nodes)
	return onceEach(*count, func(int) { web.watch(s.jsonRange(*keys)) })
}

// jsonEvents put a key, and wait until -count watches have its event.
func (s keySpace) jsonEvents() load {
	web := newGateway(s.nodes)
	var watches []jsonWatch
	for range *count {
		watches = append(watches, web.watch(s.jsonRange(*keys)))
	}

	events := repeat(func(int) {
		must(s.client.Put(unlimited, s.randomName(), s.randomValue()))
		for _, watch := range watches {
			watch.receive(1)
		}
	})
	events.operationsEach = *count
	return events
}

// A jsonService has a method that waits for its turn, and one that ends the turn. The second takes
// a field from the response of the first.
type jsonService struct {
	acquire, release, field string
}

var (
	lockService     = jsonService{"lock/lock", "lock/unlock", "key"}
	electionService = jsonService{"election/campaign", "election/resign", "leader"}
)

// contenders use the service at all nodes, each with a lease of its own.
func (service jsonService) contenders(nodes []string) func(name string) contender {
	client := connect(nodes...)
	web := newGateway(nodes)

	return func(name string) contender {
		lease := must(client.Grant(unlimited, int64(contenderTTL.Seconds()))).ID
		var response map[string]json.RawMessage
		return contender{
			lock: func() error {
				request := object{"name": []byte(name), "lease": fmt.Sprint(lease)}
				acquired := web.call(service.acquire, request)
				expectText(acquired, `"`+service.field+`":`, 1)
				return json.Unmarshal(acquired, &response)
			},
			unlock: func() error {
				web.call(service.release, object{service.field: response[service.field]})
				return nil
			},
			leave: func() { must(client.Revoke(unlimited, lease)) },
		}
	}
}
