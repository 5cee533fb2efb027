package records

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
)

// This file implements "consume --group". A Kafka client joins the group and commits offsets, but fetches nothing. The
// records are read with Zue's own protocol, because only that protocol preserves their order across partitions.

const (
	// commitInterval is the time between two commits while records are printed.
	commitInterval = time.Second
	// sessionTimeout is how long a group waits for a consume that was killed, or whose output is blocked.
	sessionTimeout = 10 * time.Second
)

// groupMember passes assignments and errors from the Kafka client's group callbacks to the goroutine that prints.
type groupMember struct {
	ctx      context.Context // ends when the member leaves
	assigned chan *assignment
	failed   chan error  // capacity 1
	current  *assignment // belongs to the client's callbacks, which are not concurrent
}

// assignment holds the partitions that a consumer group has assigned to this member for one generation.
type assignment struct {
	partitions map[string][]int32
	ctx        context.Context // canceled when the partitions are revoked
	revoke     context.CancelFunc
	released   chan struct{} // closed after the last commit
}

// options returns the options of a Kafka client that only joins the group and commits offsets. It fetches nothing,
// because consume reads the records with Zue's own protocol. The balancers are eager ones, so each assignment lists all
// partitions of the member.
func (m *groupMember) options(group string, topics []string) []kgo.Opt {
	fetchNothing := func(context.Context, map[string]map[int32]kgo.Offset) (map[string]map[int32]kgo.Offset, error) {
		return nil, nil
	}
	return []kgo.Opt{
		kgo.ConsumerGroup(group),
		kgo.ConsumeTopics(topics...),
		kgo.Balancers(kgo.RangeBalancer(), kgo.RoundRobinBalancer(), kgo.StickyBalancer()),
		kgo.DisableAutoCommit(),
		kgo.AdjustFetchOffsetsFn(fetchNothing),
		kgo.RequestRetries(20),
		kgo.MetadataMaxAge(10 * time.Second),
		kgo.SessionTimeout(sessionTimeout),
		kgo.RebalanceTimeout(sessionTimeout),
		kgo.HeartbeatInterval(time.Second),
		kgo.WithHooks(m),
		kgo.OnPartitionsAssigned(m.onAssigned),
		kgo.OnPartitionsRevoked(m.onRevoked),
		kgo.OnPartitionsLost(m.onRevoked),
	}
}

// onAssigned is the Kafka client's callback for a new assignment. It hands the partitions to the goroutine that prints.
func (m *groupMember) onAssigned(_ context.Context, _ *kgo.Client, partitions map[string][]int32) {
	a := &assignment{partitions: partitions, released: make(chan struct{})}
	a.ctx, a.revoke = context.WithCancel(m.ctx)
	select {
	case m.assigned <- a:
		m.current = a
	case <-m.ctx.Done():
	}
}

// onRevoked stops the printing of the current assignment, and holds up the rebalance until its last commit is done.
func (m *groupMember) onRevoked(context.Context, *kgo.Client, map[string][]int32) {
	if a := m.current; a != nil {
		a.revoke()
		<-a.released
	}
}

// OnGroupManageError implements kgo.HookGroupManageError. It passes err to the goroutine that prints, unless an earlier
// error is still waiting there. The Kafka client then rejoins the group by itself.
func (m *groupMember) OnGroupManageError(err error) {
	select {
	case m.failed <- err:
	default:
	}
}

// mayRejoin reports whether a group member should rejoin after err instead of failing. It always rejoins after a
// rebalance, but waits for an unavailable cluster only if follow is set.
func mayRejoin(err error, follow bool) bool {
	refusal, refused := errors.AsType[*kerr.Error](err)
	if !refused || refusal.Retriable {
		return follow
	}
	return refusal == kerr.UnknownMemberID || refusal == kerr.IllegalGeneration || refusal == kerr.RebalanceInProgress
}

// isTemporary reports whether a group request has failed only because of a rebalance or an unavailable cluster.
func isTemporary(err error) bool {
	const waitForCluster = true
	return mayRejoin(err, waitForCluster)
}

// isUnreachable reports whether err is a timeout or a network error.
func isUnreachable(err error) bool {
	return errors.Is(err, context.DeadlineExceeded) ||
		errors.Is(err, client.ErrStalled) ||
		errors.As(err, new(*net.OpError))
}

// printForGroup joins the consumer group and prints the records of the assigned partitions. It continues across
// rebalances, and returns when it has finished an assignment that was not revoked.
func (c *consumer) printForGroup(ctx context.Context, s cli.Server, topics []string) error {
	o := &c.options
	if _, err := c.findRanges(ctx, topics); err != nil { // the group would wait for a topic that does not exist
		return err
	}
	membership, leave := context.WithCancel(ctx)
	defer leave()
	m := &groupMember{ctx: membership, assigned: make(chan *assignment), failed: make(chan error, 1)}
	kafka, err := c.app.DialKafka(c.app.Limit(ctx), s, m.options(o.group, topics)...)
	if err != nil {
		return err
	}
	defer func() {
		leave()
		_ = kafka.LeaveGroupContext(c.app.Limit(context.WithoutCancel(ctx))) // otherwise the session expires
		kafka.Close()
	}()
	for {
		select {
		case a := <-m.assigned:
			err := c.printAssigned(a, kafka, topics)
			close(a.released)
			if revoked := errors.Is(err, context.Canceled) && ctx.Err() == nil; !revoked {
				return err
			}
		case err := <-m.failed:
			if !mayRejoin(err, o.follow) {
				return explainGroup(o.group, err)
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// printAssigned prints the assigned partitions from the group's committed offsets, and commits its progress
// periodically and at the end.
func (c *consumer) printAssigned(a *assignment, kafka *kgo.Client, topics []string) error {
	src, err := c.findAssigned(a, kafka, topics)
	for c.options.follow && isUnreachable(err) {
		if err := cli.Pause(a.ctx, cli.ElectionPoll); err != nil {
			return err
		}
		src, err = c.findAssigned(a, kafka, topics)
	}
	if err != nil {
		return err
	}
	if len(src.ranges) == 0 && c.options.follow {
		<-a.ctx.Done()
		return a.ctx.Err()
	}
	if len(src.ranges) == 0 {
		c.app.Warn("all partitions are assigned to other members of group %q", c.options.group)
		return nil
	}
	return c.printAndCommit(a.ctx, kafka, src)
}

// printAndCommit prints the records of src, and commits the group's offsets every commitInterval and at the end. It
// commits only what has been flushed to the output, so that each record is printed at least once.
func (c *consumer) printAndCommit(ctx context.Context, kafka *kgo.Client, src *source) error {
	// These are snapshots of src.ranges, whose start offsets advance as records are read.
	initial, flushed := slices.Clone(src.ranges), slices.Clone(src.ranges)
	var committed []offsetRange
	commitFlushed := func() error {
		if slices.Equal(flushed, committed) {
			return nil
		}
		err := c.commit(ctx, kafka, flushed)
		if err == nil {
			committed = slices.Clone(flushed)
		}
		return err
	}
	nextCommit := time.Now().Add(commitInterval)
	afterFlush := func() error {
		copy(flushed, src.ranges)
		if time.Now().Before(nextCommit) {
			return nil
		}
		err := commitFlushed()
		nextCommit = time.Now().Add(commitInterval)
		if err == nil || !isTemporary(err) {
			return err
		}
		c.app.Warn("%v", err) // the next commit may succeed, or the assignment ends
		return nil
	}
	printErr := c.print(ctx, src, afterFlush)
	if printErr != nil && !errors.Is(printErr, context.Canceled) && slices.Equal(flushed, initial) {
		return printErr // the commit would save nothing, and its error would hide this one
	}
	commitErr := commitFlushed()
	if commitErr != nil && printErr != nil && isTemporary(commitErr) {
		c.app.Warn("%v", commitErr)
		return printErr
	}
	return cmp.Or(commitErr, printErr)
}

// findAssigned returns the offset range to read in each assigned partition, starting at the group's committed offset.
func (c *consumer) findAssigned(a *assignment, kafka *kgo.Client, topics []string) (*source, error) {
	offsets, err := kadm.NewClient(kafka).FetchOffsets(kadm.RequireStable(c.app.Limit(a.ctx)), c.options.group)
	if err := cmp.Or(err, offsets.Error()); err != nil {
		return nil, explainGroup(c.options.group, err)
	}
	all, err := c.findRanges(a.ctx, topics)
	if err != nil {
		return nil, err
	}
	src := &source{topics: topics}
	for _, r := range all.ranges {
		topic, index := r.partition.Topic(), int32(r.partition.Index())
		if !slices.Contains(a.partitions[topic], index) {
			continue
		}
		if o, ok := offsets.Lookup(topic, index); ok && o.At >= 0 {
			r.from = uint64(o.At)
		}
		if r.from > r.end {
			return nil, fmt.Errorf("group %q has committed offset %d, but %s ends at offset %d: "+
				"use \"zue-client group reset\"", c.options.group, r.from, &r, r.end)
		}
		src.ranges = append(src.ranges, r)
	}
	return src, nil
}

// commit commits the next unread offset of each range for the group. It does so even if ctx is already canceled.
func (c *consumer) commit(ctx context.Context, kafka *kgo.Client, ranges []offsetRange) (err error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), c.app.Timeout)
	defer cancel()
	offsets := map[string]map[int32]kgo.EpochOffset{}
	for _, r := range ranges {
		topic := r.partition.Topic()
		if offsets[topic] == nil {
			offsets[topic] = map[int32]kgo.EpochOffset{}
		}
		offsets[topic][int32(r.partition.Index())] = kgo.EpochOffset{Epoch: -1, Offset: int64(r.from)}
	}
	onDone := func(_ *kgo.Client, _ *kmsg.OffsetCommitRequest, response *kmsg.OffsetCommitResponse, failed error) {
		if failed != nil {
			err = failed
			return
		}
		for _, topic := range response.Topics {
			for _, p := range topic.Partitions {
				err = cmp.Or(err, kerr.ErrorForCode(p.ErrorCode))
			}
		}
	}
	kafka.CommitOffsetsSync(ctx, offsets, onDone)
	if err != nil {
		return fmt.Errorf("group %q may get the last records again: commit: %w",
			c.options.group, wrapUnknownOutcome(err))
	}
	return nil
}

// explainGroup turns a Kafka error into a message that names the group and, for common errors, says what to do.
func explainGroup(name string, err error) error {
	switch {
	case errors.Is(err, kerr.GroupAuthorizationFailed):
		return fmt.Errorf("the user may not use group %q: %s", name, cli.HintPermissions)
	case errors.Is(err, kerr.InconsistentGroupProtocol):
		return fmt.Errorf("cannot join group %q: it is a share group, or its members use none of the assignors range, "+
			"roundrobin and sticky: stop them first, or use another group", name)
	}
	return fmt.Errorf("group %q: %w", name, err)
}

// wrapUnknownOutcome marks the error of a Kafka request as "may have been applied", unless it is a non-retriable error
// code. A retriable code proves nothing, because a coordinator also returns one if it loses its leadership after
// making the change.
func wrapUnknownOutcome(err error) error {
	if refusal, ok := errors.AsType[*kerr.Error](err); ok && !refusal.Retriable {
		return err
	}
	return cli.MaybeApplied(err)
}
