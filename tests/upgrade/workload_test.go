//go:build upgrade

package upgrade

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
)

// retryBackoff is the pause before a client repeats a request.
const retryBackoff = 100 * time.Millisecond

// workload uses all features of a cluster at once, at about 300 records per second in total.
type workload struct {
	*cluster
	admin *client.Client
	app   *client.Client
	token string // of appUser

	tasks      []*task
	plain      *task // the plain appends, which set the duration of a fault
	direct     *task // the appends to a direct topic; nil unless the cluster has an object store
	goroutines sync.WaitGroup
	// running is read-locked by each step that creates work, and locked while the workload is paused.
	running sync.RWMutex

	checkers []checker
	topics   map[string]*client.Topic
	ledgers  map[string]*ledger // by topic
	groups   map[string]string  // the topic that each group reads
	tenants  *tenants
	// awaitFired, if not nil, waits until no scheduled record is pending.
	awaitFired func()
}

// task is one kind of work, which a goroutine does step by step.
type task struct {
	name     string
	kind     taskKind
	interval time.Duration // the least time between the beginnings of two steps
	step     func(context.Context) error

	mu        sync.Mutex
	succeeded int
	failed    int
	lastErr   error
}

type taskKind int

const (
	// An appender's step is an append, which must not fail during a rolling upgrade.
	appender taskKind = iota
	// A changer's step is another change, such as a transaction, which a change of the leader may fail.
	changer
	// A consumer works off what others have appended, even while the workload is paused.
	consumer
)

// errIdle is returned by a step that has not failed, but has made no progress either.
var errIdle = errors.New("nothing to do")

// startWorkload creates the users and topics of the workload, and runs it until the test ends. more adds the
// work that older releases cannot do.
func (c *cluster) startWorkload(more ...func(*workload)) *workload {
	w := &workload{
		cluster: c, admin: c.dial(adminUser),
		topics: map[string]*client.Topic{}, ledgers: map[string]*ledger{}, groups: map[string]string{},
	}
	w.addAppUser()
	w.addPlainAppends()
	w.addConditionalAppends()
	w.addHTTPAppends()
	w.addTieredTopic()
	w.addTopicWithRetention()
	w.addCompactedTopic()
	w.addTransactions("transactions", nil)
	if c.store != nil {
		w.addDirectAppends()
	}
	w.addPipelines()
	w.addQueues()
	w.addTenants()
	for _, add := range more {
		add(w)
	}
	for _, task := range w.tasks {
		w.goroutines.Go(func() { w.run(c.t.Context(), task) })
	}
	c.t.Cleanup(func() {
		w.goroutines.Wait()
		for _, task := range w.tasks {
			c.t.Log(task)
		}
	})
	return w
}

func (w *workload) addAppUser() {
	ctx := w.t.Context()
	require.NoError(w.t, w.admin.AddUser(ctx, appUser, password))
	require.NoError(w.t, w.admin.Grant(ctx, "User:"+appUser,
		api.ACL{Permission: api.PermissionRead, Pattern: "*"},
		api.ACL{Permission: api.PermissionWrite, Pattern: "*"},
		api.ACL{Permission: api.PermissionRead, Pattern: "group:*"},
		api.ACL{Permission: api.PermissionWrite, Pattern: "transaction:*"}))
	var err error
	w.token, _, err = w.admin.CreateToken(ctx, appUser, client.TokenOptions{})
	require.NoError(w.t, err)
	w.app = w.dial(appUser)
}

// createTopic creates a topic whose records the checkers get. The result acts as appUser.
func (w *workload) createTopic(name string, partitions int, settings client.Settings) *client.Topic {
	require.NoError(w.t, w.admin.CreateTopicsWith(w.t.Context(), partitions, settings, name))
	topic, err := w.app.Topic(w.t.Context(), name)
	require.NoError(w.t, err)
	w.topics[name] = topic
	return topic
}

// addTask adds a task that makes at most perSecond steps each second.
func (w *workload) addTask(name string, kind taskKind, perSecond int, step func(context.Context) error) *task {
	t := &task{name: name, kind: kind, interval: time.Second / time.Duration(perSecond), step: step}
	w.tasks = append(w.tasks, t)
	return t
}

func (w *workload) run(ctx context.Context, task *task) {
	ticker := time.NewTicker(task.interval)
	defer ticker.Stop()
	for {
		err := w.runStep(ctx, task)
		if ctx.Err() != nil {
			return
		}
		task.count(err)
		<-ticker.C
	}
}

func (w *workload) runStep(ctx context.Context, task *task) error {
	if task.kind != consumer {
		w.running.RLock()
		defer w.running.RUnlock()
	}
	ctx, cancel := context.WithTimeout(ctx, harness.Timeout)
	defer cancel()
	return task.step(ctx)
}

func (t *task) count(err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case err == nil:
		t.succeeded++
	case !errors.Is(err, errIdle):
		t.failed++
		t.lastErr = err
	}
}

func (t *task) successes() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.succeeded
}

func (t *task) failures() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.failed
}

func (t *task) String() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.failed == 0 {
		return fmt.Sprintf("%s: %d steps", t.name, t.succeeded)
	}
	return fmt.Sprintf("%s: %d steps, and %d that failed, the last with: %v", t.name, t.succeeded, t.failed, t.lastErr)
}

// awaitAppends waits for more plain appends, which need only a majority of the nodes.
func (w *workload) awaitAppends() {
	w.t.Helper()
	harness.AwaitCount(w.t, w.plain.name, w.plain.successes()+50, w.plain.successes)
}

// awaitProgress waits until the cluster is healthy. It then waits until each task has made more steps, and until the
// servers have done more of each kind of their background work.
func (w *workload) awaitProgress() {
	w.t.Helper()
	w.awaitHealthy()
	counters := w.backgroundCounters()
	targets := map[string]int{}
	for name, count := range counters {
		targets[name] = count() + 1
	}
	for _, task := range w.tasks {
		name := "steps of " + task.name
		counters[name] = task.successes
		targets[name] = task.successes() + 2 // the first of them may have begun earlier
	}
	for name, count := range counters {
		harness.AwaitCount(w.t, name, targets[name], count)
	}
}

// backgroundCounters returns functions that say how far each kind of the servers' background work has come.
func (w *workload) backgroundCounters() map[string]func() int {
	ofLeader := func(offset func(api.Status) uint64) func() int {
		return func() int {
			// A new leader reports the end of the backup only after it has listed the bucket.
			isKnown := func(s api.Status) bool { return !s.Bucket.Uploading || s.Bucket.EndOffset > 0 }
			return int(offset(w.awaitStatus(w.awaitHealthy(), "the end of the backup", isKnown)))
		}
	}
	return map[string]func() int{
		"backed-up records": ofLeader(func(s api.Status) uint64 { return s.Bucket.EndOffset }),
		"tiered records":    ofLeader(func(s api.Status) uint64 { return s.Bucket.Tier.EndOffset }),
		"cleaned segments":  ofLeader(func(s api.Status) uint64 { return s.FirstHashOffset }),
		"expired records":   func() int { return w.countRemoved(retentionTopic) },
		"compacted records": func() int { return w.countRemoved(compactedTopic) },
	}
}

// countRemoved returns the number of offsets of a topic that no longer have a record.
func (w *workload) countRemoved(topic string) int {
	records, ends, err := readTopic(w.t.Context(), w.topics[topic])
	require.NoError(w.t, err)
	return sum(ends) - len(records)
}

// whilePaused stops creating work, waits until the consumers have finished theirs, and calls do.
func (w *workload) whilePaused(do func()) {
	w.t.Helper()
	w.awaitHealthy()
	w.running.Lock()
	defer w.running.Unlock()
	if w.awaitFired != nil {
		w.awaitFired()
	}
	for group, topic := range w.groups {
		ends, err := w.topics[topic].EndOffsets(w.t.Context())
		require.NoError(w.t, err)
		harness.AwaitCount(w.t, "records finished by the group "+group, sum(ends), func() int {
			finished, err := finishedOffsets(w.t.Context(), w.admin, group)
			require.NoError(w.t, err)
			return finished
		})
	}
	do()
}

// prepareTrim returns a function that removes what has been written so far, from the cluster and from the memory of the
// checkers. Both must be called while the workload is paused. The tiered topic is left alone, so that the checks of a
// long run also cover old records.
func (w *workload) prepareTrim() (trim func()) {
	ctx := w.t.Context()
	ends, writes := map[*client.Partition]uint64{}, map[*ledger]int{}
	for name, topic := range w.topics {
		if name == tieredTopic || name == compactedTopic {
			continue
		}
		offsets, err := topic.EndOffsets(ctx)
		require.NoError(w.t, err)
		for i, p := range topic.Partitions() {
			ends[p.Via(w.admin)] = offsets[i]
		}
		if l := w.ledgers[name]; l != nil {
			writes[l] = l.nextID()
		}
	}
	audited := maps.Clone(w.tenants.audited)
	return func() {
		for p, end := range ends {
			_, err := p.Trim(ctx, end)
			require.NoError(w.t, err)
		}
		for l, id := range writes {
			l.forgetBefore(id)
		}
		maps.DeleteFunc(w.tenants.audited, func(e auditEvent, _ bool) bool { return audited[e] })
		w.forgetFailedJobs()
	}
}

func sum(offsets []uint64) (total int) {
	for _, offset := range offsets {
		total += int(offset)
	}
	return total
}
