package slow

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
)

const ms = time.Millisecond

type named string

func (n named) Describe(r *api.SlowRequest) bool {
	r.ClientID = string(n)
	return true
}

// fixture runs a log on the fake clock of synctest.
type fixture struct {
	*Log
	timer  Timer
	output strings.Builder
}

func inBubble(t *testing.T, test func(*testing.T, *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{Log: NewLog()}
		f.timer.SetSender(f.Log, named("evil\nlevel=ERROR \x1b[2J"+strings.Repeat("x", 1000)))
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go f.Run(ctx, slog.New(slog.NewTextHandler(&f.output, nil)), func(uint32) string { return "orders" })
		test(t, f)
	})
}

// request times do, and returns the requests that the log has afterwards.
func (f *fixture) request(do func()) []api.SlowRequest {
	f.timer.Start()
	f.timer.SetType("zue", "append")
	do()
	f.timer.Finish()
	synctest.Wait()
	return f.Latest(1).Requests
}

func (f *fixture) wait(p Phase, d time.Duration) {
	defer f.timer.Begin(p).End()
	time.Sleep(d)
}

func TestPhases(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		r := f.request(func() {
			f.timer.NotePartition(7)
			time.Sleep(5 * ms)
			outer := f.timer.Begin(Bucket)
			time.Sleep(100 * ms)
			f.wait(Queue, 20*ms)
			time.Sleep(100 * ms)
			outer.End()
			f.wait(Idle, time.Minute)
			f.wait(Leader, time.Second)
			f.timer.LeaderWasIdle(970 * ms)
		})[0]
		require.Equal(t, api.SlowTimes{Unknown: 5, Bucket: 200, Queue: 20, Leader: 30}, r.Causes)
		require.Equal(t, []any{"bucket", 255.0, "orders"}, []any{r.Cause, r.TotalMillis, r.Topic})
		require.Len(t, r.ClientID, maxText)
		require.Equal(t, 1, strings.Count(f.output.String(), "\n"))
		require.NotContains(t, f.output.String(), "\x1b")
	})
}

func TestThreshold(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		require.Empty(t, f.request(func() { time.Sleep(DefaultThreshold - 1) }))
		require.Empty(t, f.request(func() {
			f.timer.Allow(time.Second)
			time.Sleep(time.Second)
		}))
		f.SetThreshold(ms)
		require.Equal(t, "unknown", f.request(func() { time.Sleep(ms) })[0].Cause)
	})
}

// Under a steady load, the leader's disk is always busy, even if it is the followers that are slow.
func TestCommitsUnderLoad(t *testing.T) {
	for cause, diskTime := range map[string]time.Duration{"followers": ms, "disk": 400 * ms} {
		inBubble(t, func(t *testing.T, f *fixture) {
			complete := func(entries int) {
				for range entries {
					time.Sleep(ms)
					started := time.Now().Add(-400 * ms)
					f.EntryCompleted(started, started.Add(diskTime), time.Now())
				}
			}
			complete(30_000) // more than the history holds
			r := f.request(func() {
				f.timer.Begin(Commit)
				complete(400)
			})[0]
			require.Equal(t, cause, r.Cause)
			require.InDelta(t, 400, max(r.Causes.Disk, r.Causes.Followers), 0.01)
		})
	}
}

func TestCommitWithoutEntriesIsUnknown(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		require.Equal(t, api.SlowTimes{Unknown: 300, Followers: 200}, f.request(func() {
			f.wait(Commit, 300*ms)
			f.wait(Confirm, 200*ms)
		})[0].Causes)
	})
}

func TestRateLimit(t *testing.T) {
	inBubble(t, func(t *testing.T, f *fixture) {
		f.SetThreshold(time.Microsecond)
		for range 100 {
			f.request(func() { f.wait(Quota, ms) })
		}
		require.Len(t, f.request(func() { f.wait(Bucket, ms) }), burst+1, "one cause does not hide another")
		require.Equal(t, api.SlowNode{Node: 1, ThresholdMillis: 0.001, Total: 101, LeftOut: 90}, f.Latest(1).Nodes[0])
		require.EqualValues(t, 100, f.Totals()["quota"])
		time.Sleep(time.Minute)
		synctest.Wait()
		require.Contains(t, f.output.String(), `msg="further slow requests were left out" quota=90`+"\n")
		for range 100 {
			f.request(func() { f.wait(Quota, interval) })
		}
		require.Len(t, f.Latest(1).Requests, keptPerCause+1)
		require.EqualValues(t, 90, f.Latest(1).Nodes[0].LeftOut)
	})
}

func TestHistogramBounds(t *testing.T) {
	l := NewLog()
	h := l.histogramOf(requestType{"http", "GET /metrics"})
	h.add(0, 1)
	h.add(firstBound, 2)
	h.add(firstBound+1, 4)
	h.add(time.Hour, 8)
	got := l.Latencies()[0]
	require.Equal(t, []uint64{3, 7, 7, 15},
		[]uint64{got.AtMost[50e-6], got.AtMost[100e-6], got.AtMost[13.1072], got.Count})
	require.InDelta(t, 8*3600, got.SumSeconds, 0.001)
}

// timeAppend does to a timer what a pipelined append does.
func timeAppend(l *Log, timer, inSlot *Timer) {
	timer.Start()
	timer.SetType("kafka", "Produce")
	timer.NoteTopic("orders")
	timer.BeginSoonAfter(Commit)
	timer.MoveTo(inSlot)
	now := l.Now()
	inSlot.BeginAt(now, Queue)
	inSlot.FinishAt(now)
}

func TestFastRequestsAllocateNothing(t *testing.T) {
	var timer, inSlot Timer
	l := NewLog()
	l.SetThreshold(time.Hour)
	timer.SetSender(l, named(""))
	require.Zero(t, testing.AllocsPerRun(100, func() { timeAppend(l, &timer, &inSlot) }))
}

func BenchmarkTimer(b *testing.B) {
	var timer, inSlot Timer
	l := NewLog()
	timer.SetSender(l, named(""))
	for b.Loop() {
		timeAppend(l, &timer, &inSlot)
	}
}
