package sim

import (
	"context"
	"fmt"
	"iter"
	"runtime/debug"
	"slices"
	"sync"
	"time"
)

// task is a coroutine that stands in for a goroutine of the server. Only one task runs at a time, resumed by an event,
// so runs stay deterministic. A task must call the replication core through [node.inCore], because a direct call could
// crash the simulated node, and so stop the task while it is running.
type task struct {
	sim  *world
	id   int
	node *node // whose process it belongs to, or nil
	// next, stop and yield come from iter.Pull. They resume, end and suspend the coroutine.
	next  func() (struct{}, bool)
	stop  func()
	yield func(struct{}) bool

	awaited <-chan error // the result for which it waits, or nil
	// purpose tells the model why the task does something: a *bucketTask, a txnRequest, a *shareRequest,
	// backgroundWork, or nil.
	purpose any
	// shareDecision is what the task has decided about share group records since it last took the coordinator's lock.
	shareDecision *shareDecision
}

// backgroundWork is the value of task.purpose for the tasks that a server starts on its own, rather than for a request.
type backgroundWork struct{}

// taskList tracks the coroutines that stand in for the servers' goroutines.
type taskList struct {
	all     []*task // that have not ended
	running *task   // nil while an ordinary event runs
	started int
}

// taskEnded is the panic that unwinds a stopped task.
type taskEnded struct{}

// startTask creates a task, a coroutine that stands in for a goroutine, and schedules it to call run after the delay.
// The task ends with the process of node n, if n is not nil.
func (w *world) startTask(n *node, delay time.Duration, run func()) *task {
	w.tasks.started++
	t := &task{sim: w, id: w.tasks.started, node: n}
	t.next, t.stop = iter.Pull(func(yield func(struct{}) bool) {
		defer func() {
			// A stopped task unwinds with a taskEnded panic. Failed checks and real panics are passed on.
			switch v := recover().(type) {
			case nil, taskEnded:
			case violation:
				panic(v)
			default:
				panic(fmt.Sprintf("seed %d: %v\n%s", w.opts.Seed, v, debug.Stack())) // iter.Pull drops the task's stack
			}
		}()
		t.yield = yield
		run()
	})
	w.tasks.all = append(w.tasks.all, t)
	t.wakeAfter(delay)
	return t
}

// wakeAfter schedules the task to resume after the delay d. If its node is paused by then, the task waits for the node.
func (t *task) wakeAfter(d time.Duration) {
	if t.node == nil {
		t.sim.after(d, t.step)
		return
	}
	t.node.later(d, t.step)
}

// step runs the task until it is suspended or has ended.
func (t *task) step() {
	tasks := &t.sim.tasks
	tasks.running = t
	_, suspended := t.next()
	tasks.running = nil
	if !suspended {
		tasks.all = slices.DeleteFunc(tasks.all, func(o *task) bool { return o == t })
	}
	// The task may have produced results for which other tasks are waiting.
	t.sim.wakeReady()
}

// suspend hands control back to the simulator, and returns when the task is resumed. If the task is stopped instead,
// suspend unwinds its stack with a panic, which startTask recovers.
func (t *task) suspend() {
	if !t.yield(struct{}{}) {
		panic(taskEnded{})
	}
}

// sleep suspends the task for the simulated duration d.
func (t *task) sleep(d time.Duration) {
	t.wakeAfter(d)
	t.suspend()
}

// schedulingDelay returns how long a runnable task must wait: usually milliseconds, but sometimes seconds, during which
// replication and cleaning continue. For a long stall, it may also move the leadership away and back.
func (t *task) schedulingDelay() time.Duration {
	n := t.node
	rng := n.random("goroutines")
	if !rng.faultOneIn(n.plan.stall) {
		return rng.between(0, 10*time.Millisecond)
	}
	d := rng.between(0, 4*time.Second)
	// Move the leadership away, and back halfway through the stall. Background tasks stall too often for that.
	if _, background := t.purpose.(backgroundWork); n.plan.transfers > 0 && !background {
		const anyOtherVoter = 0
		n.after(0, func() { n.transferTo(anyOtherVoter) })
		n.after(d/2, func() { n.transferTo(n.id) })
	}
	return d
}

// wakeReady schedules the tasks whose awaited results have arrived.
func (w *world) wakeReady() {
	for _, t := range w.tasks.all {
		// awaited is a buffered channel, so it is not empty once the result has been sent.
		if len(t.awaited) > 0 {
			t.awaited = nil
			t.wakeAfter(t.schedulingDelay())
		}
	}
}

// stopTasks ends a node's tasks, or those without a node if n is nil.
func (w *world) stopTasks(n *node) {
	w.tasks.all = slices.DeleteFunc(w.tasks.all, func(t *task) bool {
		if t.node == n {
			t.stop()
		}
		return t.node == n
	})
}

// endTasks ends all tasks, at the end of a run.
func (w *world) endTasks() {
	for _, t := range w.tasks.all {
		t.stop()
	}
}

// taskScheduler implements scheduler.Scheduler with coroutines and simulated time. It ignores contexts and wait groups,
// because stopTasks ends the tasks together with their process.
type taskScheduler struct{ n *node }

// Now returns the simulated time.
func (s taskScheduler) Now() time.Time { return s.n.clock() }

// IntN returns a random number in [0, n) that is determined by the run's seed.
func (s taskScheduler) IntN(n int) int { return s.n.random("choices of servers").IntN(n) }

// Go is the simulator's go statement: it runs the function in a new task (a coroutine). If the caller is not itself a
// task, the new one is marked as the server's background work, as opposed to a client's request.
func (s taskScheduler) Go(_ *sync.WaitGroup, run func()) {
	t := s.n.startTask(s.n, 0, run)
	if s.n.tasks.running == nil {
		t.purpose = backgroundWork{}
	}
}

// Sleep suspends the running task for the simulated duration d.
func (s taskScheduler) Sleep(_ context.Context, d time.Duration) error {
	s.n.tasks.running.sleep(d)
	return nil
}

// Await suspends the running task until the buffered channel has a result, and returns that result.
func (s taskScheduler) Await(_ context.Context, result <-chan error) error { return s.n.await(result) }

// Yield is called before each access to the coordinator's state. On a leader, it suspends the task one time in four, so
// that requests interleave.
func (s taskScheduler) Yield() {
	t := s.n.tasks.running
	// A new state change begins, so forget what the task decided about share group records in the previous one.
	t.shareDecision = nil
	if s.n.leadingTerm() != 0 && s.n.random("preemptions").IntN(4) == 0 {
		t.sleep(t.schedulingDelay())
	}
}

// await suspends the running task until a buffered channel has a result.
func (w *world) await(result <-chan error) error {
	t := w.tasks.running
	t.awaited = result
	t.suspend()
	return <-result
}

// clock returns the simulated time for coordinators and record timestamps. It begins 1 ms after the Unix epoch, because
// a timestamp must not be 0.
func (w *world) clock() time.Time { return time.UnixMilli(1).Add(w.now) }
