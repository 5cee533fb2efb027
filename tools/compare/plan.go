package main

import (
	"fmt"
	"slices"
)

// system is a column of the table.
type system struct {
	name    string
	kafka   bool
	variant bool // Kafka syncs before it answers, or Zue does not: the opposite of its default
}

var systems = []system{{"zue", false, false}, {"kafka", true, false}, {"zue-nosync", false, true}, {"kafka-sync", true, true}}

// work is a measurement, and what it needs.
type work struct {
	name    string
	job     job    // without a Kind, the work reports the time of the cluster's start
	warmUps []*job // only for Kafka
	before  []job  // run first, and are not measured
	cold    bool   // the job starts with a restarted server and an empty page cache
	writes  bool   // the variants of the systems run it, too
}

// nameWith returns the name in the table, which -workloads selects.
func (w work) nameWith(nodes int) string { return fmt.Sprintf("%s/%d", w.name, nodes) }

// suite is a list of works that share a cluster.
type suite struct {
	nodes      int  // 0: any number
	needsFirst bool // the first work writes the topic that the others read
	workloads  []work
}

// Each list of warm-ups has warmRequests, which compiles the code that all requests share.
var (
	warmStream   = &job{Kind: "stream", Partitions: 8, Size: 100}
	warmRequests = &job{Kind: "single", Clients: 8, Partitions: 8, Size: 100}
	warmSingle   = &job{Kind: "single", Clients: 1, Partitions: 1, Size: 100}
	warmFetches  = &job{Kind: "latency", Rate: 2000, Partitions: 8, Size: 100}
	warmCommits  = &job{Kind: "transact", Clients: 8, Partitions: 4, Size: 100}
	queueOfOne   = &job{Kind: "queue", Clients: 64, Take: 1, Partitions: 1, Size: 100, Batch: 100, Bytes: 10_000_000}
	queueOfMany  = &job{Kind: "queue", Clients: 4, Take: 500, Partitions: 1, Size: 100, Batch: 500, Bytes: 200_000_000}

	forProducers = []*job{warmStream, warmRequests}
	forOneClient = []*job{warmStream, warmRequests, warmSingle}
	forConsumers = []*job{warmStream, warmRequests, warmFetches}
	forCommits   = []*job{warmStream, warmRequests, warmCommits}
	forQueues    = []*job{warmStream, warmRequests, queueOfMany, queueOfOne}
)

var suites = []suite{
	{workloads: []work{
		{name: "start"},
		{name: "stream-100B", writes: true, warmUps: forProducers, job: job{Kind: "stream", Partitions: 1, Size: 100}},
		{name: "stream-1KiB", writes: true, warmUps: forProducers, job: job{Kind: "stream", Partitions: 100, Size: 1024}},
		{name: "single-1", writes: true, warmUps: forOneClient, job: job{Kind: "single", Clients: 1, Partitions: 1, Size: 100}},
		{name: "single-64", writes: true, warmUps: forProducers, job: job{Kind: "single", Clients: 64, Partitions: 100, Size: 100}},
		{name: "single-64-native", writes: true, job: job{Kind: "native", Clients: 64, Partitions: 100, Size: 100}},
		{name: "transact-1", writes: true, warmUps: forCommits, job: job{Kind: "transact", Clients: 1, Partitions: 4, Size: 100}},
		{name: "transact-16", writes: true, warmUps: forCommits, job: job{Kind: "transact", Clients: 16, Partitions: 4, Size: 100}},
		{name: "queue-1", writes: true, warmUps: forQueues, job: *queueOfOne},
		{name: "queue-500", writes: true, warmUps: forQueues, job: *queueOfMany},
		{name: "end-to-end", writes: true, warmUps: forConsumers, job: job{Kind: "latency", Rate: 5000, Partitions: 100, Size: 100}},
		{
			name: "consume", warmUps: forConsumers, job: job{Kind: "consume", Topic: "warm"},
			before: []job{
				{Kind: "fill", Topic: "warm", Partitions: 10, Size: 100, Batch: 1000, Bytes: 500_000_000},
				{Kind: "consume", Topic: "warm"}, // some virtual machines evict unused pages within seconds
			},
		},
		{name: "create", warmUps: forProducers, job: job{Kind: "create", Partitions: 2000}},
		{name: "idle", warmUps: forConsumers, job: job{Kind: "idle", Clients: 10, Partitions: 500}},
	}},
	{nodes: 3, workloads: []work{{name: "failover", job: job{Kind: "failover", Partitions: 12, Size: 100}}}},
	coldSuite(1000, 1),
	coldSuite(100, 16),
}

// coldSuite fills a topic with batches of that many records of 1 KiB, and reads it from the disk.
func coldSuite(partitions, batch int) suite {
	prefix := fmt.Sprintf("cold-%d-", partitions)
	return suite{nodes: 1, needsFirst: true, workloads: []work{
		{name: prefix + "fill", job: job{Kind: "fill", Topic: "cold", Partitions: partitions, Size: 1024, Batch: batch}},
		{name: prefix + "one", cold: true, job: job{Kind: "replay", Topic: "cold"}},
		{name: prefix + "all", cold: true, job: job{Kind: "consume", Topic: "cold"}},
		{name: prefix + "seek", cold: true, job: job{Kind: "seek", Topic: "cold"}},
		{
			name: prefix + "producers", cold: true, warmUps: []*job{warmRequests, warmFetches},
			job: job{Kind: "disturb", ColdTopic: "cold", Clients: 64, Partitions: 100, Size: 100},
		},
	}}
}

// session is the life of one cluster.
type session struct {
	system    system
	nodes     int
	workloads []work
}

// sessions returns the sessions of one pass. The systems alternate, so that a slow minute of the machine hits each of them.
func (o options) sessions() (all []session) {
	for _, nodes := range o.nodes {
		for _, s := range suites {
			for _, sys := range o.systems {
				if workloads := o.selectWorkloads(s, sys, nodes); len(workloads) > 0 {
					all = append(all, session{sys, nodes, workloads})
				}
			}
		}
	}
	return all
}

func (o options) selectWorkloads(s suite, sys system, nodes int) []work {
	if s.nodes != 0 && s.nodes != nodes {
		return nil
	}
	workloads := slices.DeleteFunc(slices.Clone(s.workloads), func(w work) bool {
		impossible := sys.kafka && w.job.Kind == "native"
		sameAsDefault := sys.variant && !w.writes
		return impossible || sameAsDefault || !o.workloads.MatchString(w.nameWith(nodes))
	})
	if s.needsFirst && len(workloads) > 0 && workloads[0].name != s.workloads[0].name {
		workloads = slices.Insert(workloads, 0, s.workloads[0])
	}
	return workloads
}
