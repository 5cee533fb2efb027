//go:build linux

package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"log"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// scheduler is a cluster whose topic has a schedule topic. Records have consecutive numbers, and their values have the
// number and the time.
type scheduler struct {
	*cluster
	producer, consumer *kgo.Client
	next               int // the number of the next record

	received map[int]bool // by number
}

func startScheduler(size int) *scheduler {
	s := &scheduler{cluster: startZue(size), received: map[int]bool{}}
	must(s.admin.CreateTopic(forever, 1, -1, map[string]*string{"schedule.enable": new("true")}, "jobs.zue-schedule"))
	s.producer = s.connect(kgo.DefaultProduceTopic("jobs.zue-schedule"))
	return s
}

// schedule sends n records that are due at the same time, without waiting for the responses.
func (s *scheduler) schedule(n int, at time.Time) {
	headers := []kgo.RecordHeader{{Key: "zue-schedule-at", Value: strconv.AppendInt(nil, at.UnixMilli(), 10)}}
	for range n {
		r := &kgo.Record{Key: fmt.Append(nil, "reminder-", s.next), Value: value(s.next), Headers: headers}
		binary.BigEndian.PutUint64(r.Value[8:], uint64(at.UnixMilli()))
		s.producer.Produce(forever, r, func(_ *kgo.Record, err error) { check(err) })
		s.next++
	}
}

// receive reads n further records of the target, and checks that none is early or doubled.
func (s *scheduler) receive(n int, each func(due time.Time, delay time.Duration)) {
	if s.consumer == nil {
		s.consumer = s.connect(kgo.ConsumeTopics("jobs"))
	}
	for want := len(s.received) + n; len(s.received) < want; {
		ctx, cancel := context.WithTimeout(forever, time.Minute)
		fetches, now := s.consumer.PollFetches(ctx), time.Now()
		check(expect(ctx.Err() == nil, "%d records have not fired", want-len(s.received)))
		cancel()
		for r := range fetches.RecordsAll() {
			number, due := numberOf(r.Value), time.UnixMilli(int64(numberOf(r.Value[8:])))
			if now.Before(due) || s.received[number] {
				fail("record %d is early or doubled: it was due at %v, and received at %v", number, due, now)
			}
			s.received[number] = true
			if each != nil {
				each(due, now.Sub(due))
			}
		}
	}
}

// awaitPending waits until all records are sent, and the leader has exactly n pending ones.
func (s *scheduler) awaitPending(n int) {
	check(s.producer.Flush(forever))
	await("the pending records", func() error {
		var page struct {
			Schedule struct {
				Pending int `json:"pending"`
			} `json:"schedule"`
		}
		body, err := s.get(s.leader(), "/v1/topics/jobs/schedule?id=none")
		if err != nil {
			return err
		}
		check(json.Unmarshal(body, &page))
		return expect(page.Schedule.Pending == n, "%d are pending instead of %d", page.Schedule.Pending, n)
	})
}

// fired returns the number of records in the target.
func (s *scheduler) fired() int {
	end, _ := must(s.admin.ListEndOffsets(forever, "jobs")).Lookup("jobs", 0)
	check(end.Err)
	return int(end.Offset)
}

// finish checks that the records that were not received are still pending, and stops the cluster.
func (s *scheduler) finish() {
	s.awaitPending(s.next - len(s.received))
	fired := s.fired()
	check(expect(fired == len(s.received), "%d records have fired instead of %d", fired, len(s.received)))
	s.close()
}

// pending is workload 3.
func pending() {
	s := startScheduler(3)
	defer s.finish()
	residentBefore, heapBefore := s.memory()
	measure := func(when string) {
		s.awaitPending(*records)
		resident, heap := s.memory()
		note(when+residentSize, resident-residentBefore)
		note(when+heapSize, heap-heapBefore)

		leader, due := s.leader(), time.Now().Add(time.Second)
		s.schedule(1, due)
		check(s.producer.Flush(forever))
		time.Sleep(time.Until(due) - 500*time.Millisecond)
		killed := time.Now()
		s.nodes[leader].stop()
		check(expect(time.Now().Before(due), "the leader was killed too late: the machine must be idle"))
		s.receive(1, nil)
		note(when+failoverTime, time.Since(killed).Seconds())
		s.startNode(leader)
		s.awaitReady()
	}
	s.schedule(*records, time.Now().Add(24*time.Hour))
	measure("")
	for range 20 { // in steps, so that the number of pending records stays about the same
		s.schedule(*records/10, time.Now())
		s.receive(*records/10, nil)
	}
	measure(afterFirings)
}

// steady is workload 4. Only the records that fall due while others are being scheduled count.
func steady() {
	const ahead = 2 * time.Second
	s := startScheduler(*nodes)
	defer s.finish()
	syscall.Sync()
	began, n := time.Now(), int((*duration + ahead).Milliseconds())
	var delays []time.Duration
	var receiving sync.WaitGroup
	receiving.Go(func() {
		s.receive(n, func(due time.Time, delay time.Duration) {
			if due.Before(began.Add(ahead + *duration)) {
				delays = append(delays, delay)
			}
		})
	})
	for i := range n {
		now := began.Add(time.Duration(i) * time.Millisecond)
		time.Sleep(time.Until(now))
		s.schedule(1, now.Add(ahead))
	}
	receiving.Wait()
	slices.Sort(delays)
	punctual, _ := slices.BinarySearch(delays, 50*time.Millisecond+1)
	note(onTime, 100*float64(punctual)/float64(len(delays)))
	note(lateness, delays[len(delays)*99/100].Seconds()*1000)
}

// burst is workload 5. The records' time must be chosen before it is known how long scheduling them takes.
func burst() {
	for loading := time.Second + time.Duration(*records)*8*time.Microsecond; !tryBurst(loading); loading *= 2 {
		log.Printf("scheduling took more than %v: starting again", loading)
	}
}

func tryBurst(loading time.Duration) bool {
	const producers, warmUp, alone = 16, time.Second, 2 * time.Second
	s := startScheduler(*nodes)
	must(s.admin.CreateTopic(forever, 1, -1, nil, "other"))
	loaded := time.Now().Add(loading).Truncate(time.Millisecond)
	due := loaded.Add(warmUp + alone)
	s.schedule(*records, due)
	check(s.producer.Flush(forever))
	syscall.Sync()
	if time.Now().After(loaded) {
		s.close()
		return false
	}
	defer s.finish()
	time.Sleep(time.Until(loaded))
	var written atomic.Int64
	var stopped atomic.Bool
	var writing sync.WaitGroup
	for range producers {
		client := s.connect(kgo.DefaultProduceTopic("other"))
		writing.Go(func() {
			for !stopped.Load() {
				check(client.ProduceSync(forever, kgo.SliceRecord(value(0))).FirstErr())
				written.Add(1)
			}
		})
	}
	time.Sleep(warmUp)
	began := time.Now()
	written.Store(0)
	time.Sleep(time.Until(due) - 50*time.Millisecond)
	check(expect(s.fired() == 0 || time.Now().After(due), "records have fired early"))
	time.Sleep(time.Until(due))
	note(rateBefore, float64(written.Swap(0))/time.Since(began).Seconds())
	await("the firings", func() error { return expect(s.fired() >= *records, "some records have not fired") })
	seconds := time.Since(due).Seconds()
	note(rateDuring, float64(written.Load())/seconds)
	note(burstRate, float64(*records)/seconds)
	stopped.Store(true)
	writing.Wait()
	s.receive(*records, nil)
	return true
}
