package comparison

import (
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// position is a partition in a fetch request.
type position struct {
	topic
	kmsg.FetchRequestTopicPartition
}

func at(t topic, partition int32, offset int64) position {
	p := position{t, kmsg.NewFetchRequestTopicPartition()}
	p.Partition, p.FetchOffset, p.PartitionMaxBytes = partition, offset, 1<<20
	return p
}

func (p position) maxBytes(n int32) position {
	p.PartitionMaxBytes = n
	return p
}

func (p position) epochs(current, lastFetched int32) position {
	p.CurrentLeaderEpoch, p.LastFetchedEpoch = current, lastFetched
	return p
}

// fetchRequest returns a request without a session that does not wait.
func fetchRequest(positions ...position) *kmsg.FetchRequest {
	r := kmsg.NewPtrFetchRequest()
	r.ReplicaID, r.SessionEpoch, r.MaxBytes = -1, -1, math.MaxInt32
	for i, p := range positions {
		if i == 0 || p.topic != positions[i-1].topic {
			r.Topics = append(r.Topics, kmsg.FetchRequestTopic{Topic: p.name, TopicID: p.id})
		}
		t := &r.Topics[len(r.Topics)-1]
		t.Partitions = append(t.Partitions, p.FetchRequestTopicPartition)
	}
	return r
}

func TestFetch(t *testing.T) {
	type request = kmsg.FetchRequest
	compare(t, plain, kmsg.Fetch, func(s *script) {
		a, b := s.topic("a", 2), s.topic("b", 1)
		s.ask("empty partition", fetchRequest(at(a, 0, 0)))
		s.produce(a, 0, "0", "1")
		s.produce(a, 0, "2")
		s.produce(b, 0, "b")
		s.ask("all records", fetchRequest(at(a, 0, 0), at(a, 1, 0), at(b, 0, 0)))
		s.ask("inside a batch", fetchRequest(at(a, 0, 1)))
		s.ask("at the end", fetchRequest(at(a, 0, 3)))
		s.ask("beyond the end", fetchRequest(at(a, 0, 4), at(b, 0, 0)))
		s.ask("negative offset", fetchRequest(at(a, 0, -1)))
		s.ask("largest offset", fetchRequest(at(a, 0, math.MaxInt64)))
		s.ask("no topics", fetchRequest())
		s.ask("no partitions", changed(fetchRequest(at(a, 0, 0)), func(r *request) { r.Topics[0].Partitions = nil }))
		s.ask("unknown partition", fetchRequest(at(a, 2, 0), at(a, -1, 0), at(a, 1, 0)))
		s.ask("unknown topic", fetchRequest(at(s.missing(), 0, 0), at(b, 0, 0)))
		s.ask("empty name and id", fetchRequest(at(topic{}, 0, 0)))
		s.ask("illegal name", fetchRequest(at(topic{"a b", [16]byte{9}}, 0, 0)))
		s.ask("long name", fetchRequest(at(topic{strings.Repeat("x", 300), [16]byte{9}}, 0, 0)))
		s.ask("partition twice", fetchRequest(at(a, 0, 0), at(a, 0, 2)))
		s.ask("topic twice", fetchRequest(at(a, 0, 2), at(b, 0, 1), at(a, 1, 0)))
		s.ask("topic and partition twice", fetchRequest(at(a, 0, 0), at(b, 0, 1), at(a, 0, 2)))

		s.ask("partition limit of 1", fetchRequest(at(a, 0, 0).maxBytes(1), at(b, 0, 0).maxBytes(1)))
		s.ask("partition limit of 0", fetchRequest(at(a, 0, 0).maxBytes(0), at(b, 0, 0).maxBytes(0)))
		s.ask("negative partition limit", fetchRequest(at(a, 0, 0).maxBytes(-1), at(b, 0, 0)))
		s.ask("partition limit inside a batch", fetchRequest(at(a, 0, 0).maxBytes(100)))
		for _, limit := range []int32{-1, 0, 1, 148, 149} { // the first two batches have 149 bytes
			s.ask(fmt.Sprint("limit of ", limit),
				changed(fetchRequest(at(a, 0, 0), at(b, 0, 0)), func(r *request) { r.MaxBytes = limit }))
		}
		s.ask("waits in vain", changed(fetchRequest(at(a, 0, 3)), func(r *request) {
			r.MinBytes, r.MaxWaitMillis = 1, 20
		}))
		s.ask("waits for more", changed(fetchRequest(at(a, 0, 2)), func(r *request) {
			r.MinBytes, r.MaxWaitMillis = 1000, 20
		}))
		s.ask("negative wait", changed(fetchRequest(at(a, 0, 3)), func(r *request) {
			r.MinBytes, r.MaxWaitMillis = 1, -1
		}))
		s.ask("negative minimum", changed(fetchRequest(at(a, 0, 3)), func(r *request) {
			r.MinBytes, r.MaxWaitMillis = -1, math.MaxInt32
		}))
		waiting := s.dial("waiting").start(changed(fetchRequest(at(a, 1, 0)), func(r *request) {
			r.MinBytes, r.MaxWaitMillis = 1, 50_000
		}))
		s.produce(a, 1, "new")
		waiting.expect("waits for a record")

		committed := fetchRequest(at(a, 0, 2), at(a, 1, 1), at(b, 0, 9), at(s.missing(), 0, 0))
		s.ask("read committed", changed(committed, func(r *request) { r.IsolationLevel = 1 }))
		s.ask("unknown isolation level", changed(fetchRequest(at(a, 0, 2)), func(r *request) { r.IsolationLevel = 2 }))
		s.ask("rack", changed(fetchRequest(at(a, 0, 2)), func(r *request) { r.Rack = "elsewhere" }))
		s.ask("other cluster", changed(fetchRequest(at(a, 0, 2)), func(r *request) { r.ClusterID = new("other") }))
		fromReplica := func(id int32) *request {
			r := fetchRequest(at(a, 0, 2))
			r.ReplicaID = id
			if s.version >= 15 {
				r.ReplicaState.ID = id
			}
			return r
		}
		s.ask("debugging replica", fromReplica(-2))
		s.ask("unknown replica", fromReplica(7))
	})
}

func TestFetchEpochs(t *testing.T) {
	compare(t, plain, kmsg.Fetch, func(s *script) {
		a, now := s.topic("a", 1), s.target.epoch
		s.produce(a, 0, "0", "1")
		s.ask("current epoch", fetchRequest(at(a, 0, 2).epochs(now, -1)))
		s.ask("future epoch", fetchRequest(at(a, 0, 2).epochs(now+1, -1)))
		s.ask("negative epochs", fetchRequest(at(a, 0, 2).epochs(-2, -2)))
		s.ask("future epoch and wrong offset", fetchRequest(at(a, 0, 9).epochs(now+1, -1)))
		s.ask("future epoch and unknown topic", fetchRequest(at(s.missing(), 0, 0).epochs(now+1, -1)))
		s.ask("last epoch", fetchRequest(at(a, 0, 1).epochs(now, now)))
		s.ask("last epoch at the end", fetchRequest(at(a, 0, 2).epochs(now, now)))
		s.ask("last epoch beyond the end", fetchRequest(at(a, 0, 3).epochs(now, now)))
		s.ask("last epoch and negative offset", fetchRequest(at(a, 0, -1).epochs(now, now)))
		s.ask("future last epoch", fetchRequest(at(a, 0, 1).epochs(now, now+1)))
	})
}

func TestFetchChangedTopics(t *testing.T) {
	compare(t, plain, kmsg.Fetch, func(s *script) {
		old := s.topic("a", 1)
		s.produce(old, 0, "0", "1")
		s.produce(old, 0, "2")
		s.send(&kmsg.DeleteRecordsRequest{TimeoutMillis: 60_000, Topics: []kmsg.DeleteRecordsRequestTopic{
			{Topic: old.name, Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Offset: 1}}},
		}})
		s.ask("before the start", fetchRequest(at(old, 0, 0)))
		s.ask("start inside a batch", fetchRequest(at(old, 0, 1)))
		s.deleteTopic(old)
		s.ask("deleted", fetchRequest(at(old, 0, 1)))
		created := s.topic("a", 1)
		s.produce(created, 0, "x", "y")
		s.ask("old id", fetchRequest(at(old, 0, 1)))
		s.ask("new id", fetchRequest(at(created, 0, 1)))
	})
}

// fetchSession makes the requests of a fetch session.
type fetchSession struct {
	*client
	id, epoch int32
}

func (f *fetchSession) request(positions ...position) *kmsg.FetchRequest {
	return changed(fetchRequest(positions...), func(r *kmsg.FetchRequest) {
		r.SessionID, r.SessionEpoch = f.id, f.epoch
	})
}

// next sends a request, and continues with the session of its response.
func (f *fetchSession) next(name string, r *kmsg.FetchRequest) {
	f.id, f.epoch = f.ask(name, r).(*kmsg.FetchResponse).SessionID, r.SessionEpoch+1
}

func forget(r *kmsg.FetchRequest, t topic, partitions ...int32) *kmsg.FetchRequest {
	r.ForgottenTopics = append(r.ForgottenTopics,
		kmsg.FetchRequestForgottenTopic{Topic: t.name, TopicID: t.id, Partitions: partitions})
	return r
}

func TestFetchSessions(t *testing.T) {
	type request = kmsg.FetchRequest
	compare(t, plain, kmsg.Fetch, func(s *script) {
		a, b, f := s.topic("a", 2), s.topic("b", 1), &fetchSession{client: s.client}
		s.produce(a, 0, "0")
		f.next("first", f.request(at(a, 0, 0), at(a, 1, 0)))
		if s.version < 7 {
			return
		}
		f.next("same offset", f.request())
		f.next("no news", f.request(at(a, 0, 1)))
		f.next("waits in vain", changed(f.request(), func(r *request) { r.MinBytes, r.MaxWaitMillis = 1, 20 }))
		s.produce(a, 1, "1")
		f.next("new record", f.request())
		f.next("new partition", f.request(at(a, 1, 1), at(b, 0, 0)))
		s.produce(a, 0, "2")
		s.produce(b, 0, "3")
		for _, name := range []string{"one batch", "next partition's turn", "first partition's turn"} {
			f.next(name, changed(f.request(), func(r *request) { r.MaxBytes = 1 }))
		}
		f.next("forget", forget(forget(f.request(at(b, 0, 1)), a, 0, 0, 9), s.missing(), 0))
		f.next("add and forget", forget(f.request(at(a, 0, 0)), a, 0))
		f.next("errors", f.request(at(a, 1, 9), at(s.missing(), 0, 0)))
		f.next("errors again", f.request())
		f.next("errors end", forget(f.request(at(a, 1, 1)), s.missing(), 0))
		f.next("twice", f.request(at(a, 0, 0), at(a, 0, 2)))
		s.deleteTopic(b)
		f.next("deleted", f.request())
		created := s.topic("b", 1)
		s.produce(created, 0, "x", "y")
		f.next("created again", f.request())
		f.next("forget the old topic", forget(f.request(), b, 0))

		s.ask("epoch too high", changed(f.request(), func(r *request) { r.SessionEpoch++ }))
		s.ask("epoch too low", changed(f.request(), func(r *request) { r.SessionEpoch-- }))
		s.ask("negative epoch", changed(f.request(), func(r *request) { r.SessionEpoch = -2 }))
		s.ask("unknown session", changed(f.request(), func(r *request) { r.SessionID ^= 1 }))
		s.ask("no session", changed(f.request(), func(r *request) { r.SessionID = 0 }))
		s.with(kmsg.Fetch, map[bool]int16{true: 12, false: 13}[s.version >= 13], func() {
			s.ask("other kind of names", f.request())
		})
		s.ask("fetch beside the session", fetchRequest(at(a, 1, 1)))
		f.next("after the errors", f.request())
		s.ask("forget all", forget(f.request(at(a, 1, 0)), a, 0, 1))
		f.epoch++
		s.ask("after forgetting all", f.request())

		f = &fetchSession{client: s.client}
		f.next("session without partitions", f.request())
		old := *f
		f.epoch = 0
		f.next("start again", f.request(at(a, 1, 1)))
		s.ask("replaced session", old.request())
		s.ask("close", changed(f.request(at(a, 1, 1)), func(r *request) { r.SessionEpoch = -1 }))
		s.ask("closed session", f.request())

		f = &fetchSession{client: s.client}
		f.next("before another connection", f.request(at(a, 1, 1)))
		s.dial("other").ask("other connection", f.request())
	})
}
