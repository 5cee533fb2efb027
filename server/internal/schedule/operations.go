package schedule

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/zue-log/zue/internal/scheduled"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/top"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// listedMemory is the memory, in bytes, for a schedule topic or a record in a response.
	listedMemory = 4 << 10
	defaultLimit = 100
)

var errNoTime = errcode.New(errcode.Overloaded, "the leader does not know the time on a majority of the nodes: check their clocks")

// nameOf returns the name of the schedule topic that a request means.
func nameOf(in api.ScheduleName) string {
	return strings.TrimSuffix(in.Topic, api.ScheduleSuffix) + api.ScheduleSuffix
}

// find returns the state of a schedule topic on which the caller has a permission.
func (s *Service) find(c *broker.Caller, permission api.Permission, name string) (*topic, error) {
	if err := c.CheckTopic(permission, name); err != nil {
		return nil, err
	}
	if err := c.AwaitCurrent(); err != nil {
		return nil, err
	}
	t, exists := s.broker.Catalog.Lookup(name)
	if !exists {
		target := strings.TrimSuffix(name, api.ScheduleSuffix)
		if _, err := c.FindTopic(target); err != nil {
			return nil, err
		}
		return nil, errcode.New(errcode.UnknownTopic, "no records were scheduled for %s: there is no topic %s", target, name)
	}
	if _, is := catalog.ScheduleOf(s.broker.Catalog, t.Partitions[0]); !is {
		return nil, errcode.New(errcode.InvalidTopic,
			"%s is not a schedule topic, because it was created without %s=true: delete it", name, api.ScheduleSetting)
	}
	return s.topic(t.Partitions[0]), nil
}

// open serves [api.OpenSchedule].
func (s *Service) open(c *broker.Caller, in api.ScheduleName) (opened api.OpenedSchedule, err error) {
	opened.Name = nameOf(in)
	if err := c.CheckTopic(api.PermissionWrite, opened.Name); err != nil {
		return opened, err
	}
	if _, exists := s.broker.Catalog.Lookup(opened.Name); !exists {
		if _, err := c.FindTopic(strings.TrimSuffix(opened.Name, api.ScheduleSuffix)); err != nil {
			return opened, err
		}
		if err := s.options.Create(c, opened.Name); err != nil && !errors.Is(err, errcode.TopicExists) {
			return opened, err
		}
	}
	t, err := s.find(c, api.PermissionWrite, opened.Name)
	if err != nil {
		return opened, err
	}
	to, err := s.targetOf(t.number)
	if err != nil {
		return opened, err
	}
	if err := to.checkMayFire(s.broker); err != nil {
		opened.Problem = err.Error()
	}
	// A new leader learns the clocks of the other nodes only with their next reports.
	err = c.AwaitLeader(func() error {
		// A delay counts from the upper bound, so that it is never too short.
		_, opened.NowMillis = s.options.Clocks(s.broker.Limits.Stopping)
		if opened.NowMillis == 0 {
			return errcode.NotLeader
		}
		return nil
	})
	if err != nil {
		return api.OpenedSchedule{}, errNoTime
	}
	return opened, nil
}

// list serves [api.ListSchedules].
func (s *Service) list(c *broker.Caller, _ api.None) (all api.Schedules, err error) {
	if err := c.AwaitCurrent(); err != nil {
		return all, err
	}
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return all, err
	}
	defer leave()
	all.Schedules = []api.Schedule{}
	now := s.now()
	for _, number := range catalog.Schedules(s.broker.Catalog) {
		if own, _ := s.broker.Catalog.TopicOf(number); !c.Allows(api.PermissionDescribe, own.Name) {
			continue
		}
		if err := c.Meter.Take(listedMemory); err != nil {
			return all, err
		}
		t := s.topic(number)
		unreadable := t.await(c, true)
		if errors.Is(unreadable, errcode.NotLeader) {
			return all, unreadable
		}
		all.Schedules = append(all.Schedules, t.summary(c, now))
	}
	slices.SortFunc(all.Schedules, func(a, b api.Schedule) int { return cmp.Compare(a.Name, b.Name) })
	return all, nil
}

// overdueBefore returns the time before which pending records count as overdue. now is the result of [Service.now].
func (s *Service) overdueBefore(now int64) int64 {
	return cmp.Or(now, s.broker.Scheduler.Now().UnixMilli()) - api.OverdueAfter.Milliseconds()
}

// summary describes a schedule topic to a caller.
func (t *topic) summary(c *broker.Caller, now int64) api.Schedule {
	s := t.service
	own, _ := s.broker.Catalog.TopicOf(t.number)
	to, problem := s.targetOf(t.number)
	if problem == nil {
		problem = to.checkMayFire(s.broker)
	}
	late := s.overdueBefore(now)
	t.mu.Lock()
	defer t.mu.Unlock()
	b := &t.book
	result := api.Schedule{Name: own.Name, Target: to.Name, Pending: b.pending(), Overdue: b.overdue(late)}
	if result.Pending > 0 {
		result.NextMillis = min(b.waiting.firstAt(), b.held.firstAt())
	}
	switch problem = cmp.Or(problem, t.failure.err); {
	case problem != nil:
		result.Problem = problem.Error()
	case result.Overdue == 0:
	case now == 0:
		result.Problem = errNoTime.Error()
	case t.refusal.err != nil && c.Allows(api.PermissionRead, own.Name): // the error quotes the record
		result.Problem = t.refusal.err.Error()
	case t.refusal.err != nil:
		result.Problem = "the target refuses some records"
	case b.held.firstAt() < late:
		result.Problem = openTransaction
	default:
		result.Problem = "more records are due than the leader has appended so far"
	}
	return result
}

const openTransaction = `an open transaction replaces or cancels the record: "zue-client transaction list" shows it`

// listRecords serves [api.ListScheduled].
func (s *Service) listRecords(c *broker.Caller, q api.ScheduledQuery) (page api.ScheduledPage, err error) {
	t, err := s.find(c, api.PermissionRead, nameOf(q.ScheduleName))
	if err != nil {
		return page, err
	}
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return page, err
	}
	defer leave()
	q.Limit = cmp.Or(q.Limit, defaultLimit)
	if err := cmp.Or(c.Meter.Take(q.Limit*listedMemory), t.await(c, true)); err != nil {
		return page, err
	}
	now := s.now()
	page = api.ScheduledPage{Schedule: t.summary(c, now), Records: []api.ScheduledRecord{}}
	entries := t.page(&q)
	if len(entries) > q.Limit {
		entries = entries[:q.Limit]
		page.Next = fmt.Sprintf("%d-%d", entries[q.Limit-1].at, entries[q.Limit-1].offset)
	}
	describe := t.newDescriber()
	described := make([]*api.ScheduledRecord, len(entries))
	_, err = t.readRecords(c, entries, func(i int, r *batch.Record) bool {
		described[i] = describe(r)
		described[i].AtMillis, described[i].Overdue = entries[i].at, entries[i].at < s.overdueBefore(now)
		return true
	})
	for _, r := range described {
		if r != nil {
			page.Records = append(page.Records, *r)
		}
	}
	return page, err
}

// page returns the entries that a query selects, and one more if there is one.
func (t *topic) page(q *api.ScheduledQuery) []entry {
	t.mu.Lock()
	defer t.mu.Unlock()
	if q.ID != "" {
		if e, found := t.book.find(hashID([]byte(q.ID))); found {
			return []entry{e}
		}
		return nil
	}
	after := position{at: -1}
	_, _ = fmt.Sscanf(q.After, "%d-%d", &after.at, &after.offset) // it is empty, or its pattern was checked
	first := top.New(q.Limit+1, compareEntries)
	t.book.waiting.collect(first, after, 0)
	t.book.held.collect(first, after, 0)
	return first.Sorted()
}

// newDescriber returns the function that describes a pending record, with the reason for which it would be held back.
func (t *topic) newDescriber() func(*batch.Record) *api.ScheduledRecord {
	var checker broker.RecordChecker
	system := t.service.broker.System()
	to, noTarget := t.service.targetOf(t.number)
	if noTarget == nil {
		checker, noTarget = broker.NewRecordChecker(&system, to.Partition(0))
	}
	return func(stored *batch.Record) *api.ScheduledRecord {
		r, _, err := scheduled.Decode(stored)
		if err == nil && noTarget == nil {
			err = to.check(&checker, &r)
		}
		described := &api.ScheduledRecord{
			ID: *api.ExcerptOf(r.ID), Offset: stored.Offset, Key: api.ExcerptOf(r.Key), Value: api.ExcerptOf(r.Value),
		}
		t.mu.Lock()
		defer t.mu.Unlock()
		if _, open := t.book.undecided[hashID(r.ID)]; open {
			described.Problem = openTransaction
		} else if err != nil {
			described.Problem = err.Error()
		}
		return described
	}
}

// cancel serves [api.CancelScheduled]. It appends tombstones like any producer, and then finds out what they have met.
func (s *Service) cancel(c *broker.Caller, in api.ScheduledIDs) (result api.Cancelled, err error) {
	t, err := s.find(c, api.PermissionWrite, nameOf(in.ScheduleName))
	if err != nil {
		return result, err
	}
	if err := t.await(c, true); err != nil {
		return result, err
	}
	ids := slices.Compact(slices.Sorted(slices.Values(in.IDs)))
	tombstones := make([]batch.Record, len(ids))
	pending := map[string]bool{}
	t.mu.Lock()
	seen := t.book.next
	for i, key := range ids {
		tombstones[i].Key = append([]byte{}, key...)
		_, pending[key] = t.book.find(hashID(tombstones[i].Key))
	}
	t.mu.Unlock()

	body := batch.Append(nil, tombstones, s.broker.Scheduler.Now().UnixMilli())
	appended := []broker.Batch{{To: broker.Numbered(t.number), Body: body, Checksum: batch.Checksum(body)}}
	if err := c.AppendAndWait(appended); err != nil {
		return result, err
	}
	reader := s.broker.System()
	defer reader.Meter.Close()
	meanwhile := broker.Span{From: seen, End: appended[0].First}
	err = t.read(&reader, meanwhile, nil, func(r *batch.Record, transactional bool) {
		if _, asked := pending[string(r.Key)]; asked && !transactional {
			pending[string(r.Key)] = r.Value != nil
		}
	})
	if err != nil { // a retry, as after NotLeader, would report all records as not pending
		return result, errcode.New(errcode.IO, "the ids are cancelled, but their records may have been appended before: %v", err)
	}
	result = api.Cancelled{Cancelled: []string{}, NotPending: []string{}}
	for _, key := range ids {
		if pending[key] {
			result.Cancelled = append(result.Cancelled, key)
		} else {
			result.NotPending = append(result.NotPending, key)
		}
	}
	return result, nil
}

// Stats has the figures of a node for its status and its metrics. Pending and Overdue are 0 on a follower.
type Stats struct {
	Pending, Overdue int
	Memory           int64  // in bytes
	Fired            uint64 // since the node started
}

// Stats sums up all schedule topics. It checks no permissions. In a read-only drill, no record counts as overdue.
func (s *Service) Stats() Stats {
	stats := Stats{Memory: s.memory.Taken(), Fired: s.fired.Load()}
	topics := s.current()
	if len(topics) == 0 || s.broker.Node.Term() == 0 {
		return stats
	}
	late := s.overdueBefore(s.now())
	if system := s.broker.System(); system.CheckNotDrill() != nil {
		late = 0
	}
	for _, t := range topics {
		t.change(func() {
			stats.Pending += t.book.pending()
			stats.Overdue += t.book.overdue(late)
		})
	}
	return stats
}
