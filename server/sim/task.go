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
// so runs stay deterministic. A task must not drive the replication core, which may end the task's own process: it uses
// [node.inCore] instead.
type task struct {
	owner *world
	id    int
	node  *node // whose process it belongs to, or nil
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

// startTask starts a task after a delay.
func (w *world) startTask(n *node, delay time.Duration, run func()) *task {
	w.tasks.started++
	t := &task{owner: w, id: w.tasks.started, node: n}
	t.next, t.stop = iter.Pull(func(yield func(struct{}) bool) {
		defer func() {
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

// wakeAfter continues the task when d has passed, and its process is not paused.
func (t *task) wakeAfter(d time.Duration) {
	if t.node == nil {
		t.owner.after(d, t.step)
		return
	}
	t.node.later(d, t.step)
}

// step runs the task until it is suspended or has ended.
func (t *task) step() {
	tasks := &t.owner.tasks
	tasks.running = t
	_, suspended := t.next()
	tasks.running = nil
	if !suspended {
		tasks.all = slices.DeleteFunc(tasks.all, func(o *task) bool { return o == t })
	}
	t.owner.wakeReady()
}

// suspend returns when the task is woken.
func (t *task) suspend() {
	if !t.yield(struct{}{}) {
		panic(taskEnded{})
	}
}

func (t *task) sleep(d time.Duration) {
	t.wakeAfter(d)
	t.suspend()
}

// schedulingDelay returns how long a runnable task must wait: usually milliseconds, but sometimes seconds, during which
// replication and cleaning continue. For a long stall, it may also move the leadership away and back.
func (t *task) schedulingDelay() time.Duration {
	n := t.node
	rng := n.stream("goroutines")
	if !rng.chance(n.plan.stall) {
		return rng.between(0, 10*time.Millisecond)
	}
	d := rng.between(0, 4*time.Second)
	// Another node leads for a part of the stall. Background work stalls so often that it must not cause such
	// transfers.
	if _, background := t.purpose.(backgroundWork); n.plan.transfers > 0 && !background {
		n.after(0, func() { n.transferTo(0) })
		n.after(d/2, func() { n.transferTo(n.id) })
	}
	return d
}

// wakeReady schedules the tasks whose awaited results have arrived.
func (w *world) wakeReady() {
	for _, t := range w.tasks.all {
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

func (s taskScheduler) Now() time.Time { return s.n.clock() }
func (s taskScheduler) IntN(n int) int { return s.n.stream("choices of servers").IntN(n) }

// Go starts run as a task. Unless another task has started it, it counts as background work.
func (s taskScheduler) Go(_ *sync.WaitGroup, run func()) {
	t := s.n.startTask(s.n, 0, run)
	if s.n.tasks.running == nil {
		t.purpose = backgroundWork{}
	}
}

func (s taskScheduler) Sleep(_ context.Context, d time.Duration) error {
	s.n.tasks.running.sleep(d)
	return nil
}

func (s taskScheduler) Await(_ context.Context, result <-chan error) error { return s.n.await(result) }

// Yield is called before each access to the coordinator's state. On a leader, it suspends the task one time in four, so
// that requests interleave.
func (s taskScheduler) Yield() {
	t := s.n.tasks.running
	t.shareDecision = nil
	if s.n.leadingTerm() != 0 && s.n.stream("preemptions").IntN(4) == 0 {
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

// clock returns the time that the coordinators see, and that records get as their timestamp, which must not be 0.
func (w *world) clock() time.Time { return time.UnixMilli(1).Add(w.now) }
