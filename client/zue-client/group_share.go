package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/units"
)

// shareType is the type of share groups in a list.
const shareType = "share"

// findShareGroup describes a share group. The error is kerr.GroupIDNotFound for a group of another type, and kerr.TopicAuthorizationFailed
// if a member reads a topic that the user may not describe.
func findShareGroup(ctx context.Context, c *kadm.Client, group string) (kadm.DescribedShareGroup, error) {
	all, err := c.DescribeShareGroups(ctx, group)
	return all[group], cmp.Or(err, all[group].Err)
}

// isShareGroup reports whether a share group has a name. Without an answer it reports false, and the caller's next request fails.
func isShareGroup(ctx context.Context, c *kadm.Client, group string) bool {
	_, err := findShareGroup(ctx, c, group)
	return err == nil || errors.Is(err, kerr.TopicAuthorizationFailed)
}

// shareOffsets returns the queues of a share group in the topics that the user may describe, sorted by topic and partition.
func shareOffsets(ctx context.Context, c *kadm.Client, group string) ([]kadm.ShareOffset, error) {
	all, err := c.DescribeShareGroupOffsets(ctx, group)
	g := all[group]
	return g.Offsets.Sorted(), cmp.Or(err, g.Err, g.Offsets.Error())
}

func summarizeShareGroup(ctx context.Context, c *kadm.Client, l kadm.ListedGroup) (groupSummary, error) {
	s := groupSummary{Group: l.Group, Type: l.GroupType, State: l.State}
	g, err := findShareGroup(ctx, c, l.Group)
	if errors.Is(err, kerr.TopicAuthorizationFailed) {
		return s, nil
	}
	queues, failed := shareOffsets(ctx, c, l.Group)
	s.Members, s.Lag = new(len(g.Members)), new(int64)
	for _, q := range queues {
		*s.Lag += q.Lag
	}
	return s, cmp.Or(err, failed)
}

// describedQueue is a partition of a share group in the output of describe, and in the HTTP API. Queue is nil if that API does not answer.
type describedQueue struct {
	Topic     string `json:"topic"`
	Partition int32  `json:"partition"`
	Offset    int64  `json:"offset"`
	Lag       int64  `json:"lag"`
	Queue     *struct {
		Locked  int      `json:"locked"`
		Delayed int      `json:"delayed"`
		Dropped uint64   `json:"dropped"`
		Dead    int      `json:"unwritten_dead_letters"`
		Age     *float64 `json:"oldest_age_seconds"`
	} `json:"queue"`
}

// describeQueues asks the HTTP API, because Kafka's protocol has only offsets and lags. It falls back to these.
func (a *app) describeQueues(ctx context.Context, s server, c *kadm.Client, group string) (queues []describedQueue, err error) {
	offsets, err := shareOffsets(ctx, c, group) // first, because the other request may use up the timeout
	if err != nil {
		return nil, err
	}
	api := a.newHTTPClient(s)
	defer api.close()
	var answer struct{ Offsets []describedQueue }
	err = api.call(ctx, httpCall{method: http.MethodGet, path: "/v1/groups/" + url.PathEscape(group), answer: &answer})
	if err == nil {
		return answer.Offsets, nil
	}
	a.warn("locks, dead letters and ages are not shown: %v", err)
	for _, o := range offsets {
		queues = append(queues, describedQueue{Topic: o.Topic, Partition: o.Partition, Offset: o.StartOffset, Lag: o.Lag})
	}
	return queues, nil
}

// details returns the last five columns of a queue.
func (q *describedQueue) details() string {
	if q.Queue == nil {
		return "?\t?\t?\t?\t?"
	}
	age := "-"
	if seconds := q.Queue.Age; seconds != nil {
		age = units.Duration(time.Duration(*seconds) * time.Second)
	}
	return fmt.Sprintf("%d\t%d\t%d\t%d\t%s", q.Queue.Locked, q.Queue.Delayed, q.Queue.Dropped, q.Queue.Dead, age)
}

func (a *app) describeShareGroup(ctx context.Context, s server, c *kadm.Client, g *kadm.DescribedShareGroup, settings client.Settings) error {
	queues, err := a.describeQueues(ctx, s, c, g.GroupID)
	if err != nil {
		return explainGroup(g.GroupID, err)
	}
	var t table
	var items, members []any
	t.add("%s is a share group, has %s, and is in the state %s\n", printable(g.GroupID), units.Count(len(g.Members), "member"), g.GroupState)
	t.add("topic\tpartition\toffset\tlag\tlocked\tdelayed\tdropped\tunwritten dead letters\toldest record")
	for _, q := range queues {
		items = append(items, q)
		t.add("%s\t%d\t%d\t%d\t%s", printable(q.Topic), q.Partition, q.Offset, q.Lag, q.details())
	}
	if len(g.Members) > 0 {
		t.add("\nmember\tsubscription")
		for _, m := range g.Members {
			members = append(members, map[string]any{"client": m.ClientID, "host": m.ClientHost, "topics": m.SubscribedTopicNames})
			t.add("%s\t%s", printable(m.ClientID+m.ClientHost), cmp.Or(printable(strings.Join(m.SubscribedTopicNames, ", ")), "-"))
		}
		items = append(items, map[string]any{"members": members})
	}
	return a.printWithSettings(t.String(), items, settings)
}

// queueStarts returns the first offsets that a share group has not finished.
func queueStarts(ctx context.Context, c *kadm.Client, group string) (starts kadm.Offsets, err error) {
	queues, err := shareOffsets(ctx, c, group)
	for _, q := range queues {
		starts.AddOffset(q.Topic, q.Partition, q.StartOffset, -1)
	}
	return starts, err
}

// moveQueues sets the offsets of a share group. It returns the offsets that the server has accepted, and the first failure.
func moveQueues(ctx context.Context, c *kadm.Client, group string, offsets kadm.Offsets) (accepted kadm.Offsets, err error) {
	answers, err := c.AlterShareGroupOffsets(ctx, group, offsets)
	for _, o := range offsets.Sorted() {
		switch refused, answered := answers.Lookup(o.Topic, o.Partition); {
		case answered && refused == nil:
			accepted.Add(o)
		case answered && err == nil:
			err = fmt.Errorf("%s/%d: %w", o.Topic, o.Partition, refused)
		}
	}
	if err != nil {
		return accepted, explainShareGroup(group, uncertain(err))
	}
	return accepted, nil
}

// deleteQueues makes a share group forget a topic.
func deleteQueues(ctx context.Context, c *kadm.Client, group, topic string) error {
	deleted, err := c.DeleteShareGroupOffsets(ctx, group, topic)
	if err := cmp.Or(err, deleted.Error()); err != nil {
		return uncertain(err)
	}
	return nil
}

// explainShareGroup names a share group, and says what to do.
func explainShareGroup(name string, err error) error {
	if errors.Is(err, kerr.NonEmptyGroup) {
		return fmt.Errorf("group %q has members or locked records: stop its workers, and wait for the end of their sessions and locks", name)
	}
	return explainGroup(name, err)
}
