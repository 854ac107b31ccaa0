// The loads that read the keys of -op fill as a list. The unsorted ones obey -revision.

package main

import (
	"cmp"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// read returns the keys with numbers from first up to end, and checks the count in the response.
func (s keySpace) read(first, end int, options ...clientv3.OpOption) []*mvccpb.KeyValue {
	options = append(options, clientv3.WithRange(s.names[end]), clientv3.WithRev(*revision))
	found := must(s.client.Get(unlimited, s.names[first], options...))
	expect("the count of a range", found.Count, int64(end-first))
	return found.Kvs
}

// expectItems checks that items are the keys with numbers from first up to end.
func (s keySpace) expectItems(items []*mvccpb.KeyValue, first, end, valueBytes int) {
	expect("the number of keys in a response", len(items), end-first)
	for position, item := range items {
		expectItem(item, s.names[first+position], valueBytes)
	}
}

// lists read the first -range-keys keys in one response.
func (s keySpace) lists() load {
	return repeat(func(int) { s.expectItems(s.read(0, *rangeKeys), 0, *rangeKeys, *valueSize) })
}

func (s keySpace) listsWithoutValues() load {
	return repeat(func(int) { s.expectItems(s.read(0, *keys, clientv3.WithKeysOnly()), 0, *keys, 0) })
}

func (s keySpace) counts() load {
	return repeat(func(int) { s.expectItems(s.read(0, *keys, clientv3.WithCountOnly()), 0, 0, 0) })
}

// readPage reads at most -range-keys of all keys from this number on.
func (s keySpace) readPage(first int) {
	items := s.read(first, *keys, clientv3.WithLimit(int64(*rangeKeys)))
	s.expectItems(items, first, min(first+*rangeKeys, *keys), *valueSize)
}

func (s keySpace) firstPages() load {
	return repeat(func(int) { s.readPage(0) })
}

func (s keySpace) allPages() load {
	return repeat(func(int) {
		for first := 0; first < *keys; first += *rangeKeys {
			s.readPage(first)
		}
	})
}

// readDescending returns the -range-keys keys that are highest in some order.
func (s keySpace) readDescending(order clientv3.SortTarget) []*mvccpb.KeyValue {
	sorting := clientv3.WithSort(order, clientv3.SortDescend)
	items := s.read(0, *keys, sorting, clientv3.WithLimit(int64(*rangeKeys)))
	expect("the number of sorted keys", len(items), min(*rangeKeys, *keys))
	return items
}

func (s keySpace) lastKeys() load {
	return repeat(func(int) {
		items := s.readDescending(clientv3.SortByKey)
		slices.Reverse(items)
		s.expectItems(items, *keys-len(items), *keys, *valueSize)
	})
}

func (s keySpace) newestKeys() load {
	newest := slices.Max(s.revisions(unlimited))
	isNewer := func(a, b *mvccpb.KeyValue) int { return cmp.Compare(b.ModRevision, a.ModRevision) }

	return repeat(func(int) {
		items := s.readDescending(clientv3.SortByModRevision)
		expect("the newest revision", items[0].ModRevision, newest)
		expect("whether the newest keys are sorted", slices.IsSortedFunc(items, isNewer), true)
	})
}

// filters ask for the keys of the last transaction that has changed any of them.
func (s keySpace) filters() load {
	revisions := s.revisions(unlimited)
	newest := slices.Max(revisions)
	changed := len(slices.DeleteFunc(revisions, func(written int64) bool { return written < newest }))

	return repeat(func(int) {
		items := s.read(0, *keys, clientv3.WithMinModRev(newest))
		expect("the number of keys that pass the filter", len(items), changed)
	})
}
