package upload

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
)

const (
	// The bucket is surveyed surveysPerKeep times within Config.Keep, and at least every maxSurveyPause.
	surveysPerKeep = 8
	maxSurveyPause = 6 * time.Hour
	// A survey makes a base if the newest one is older than surveysPerBase pauses. So there is one within a day.
	surveysPerBase = 3
	// baseBackupsPerSurvey bounds the bases that are made because the log has grown.
	baseBackupsPerSurvey = 6
	// clockWait is how long a new leader may have to wait for the clocks of its followers.
	clockWait = 10 * time.Second
)

var (
	errNoTime = errors.New("no majority of the nodes knows the time")
	errTight  = errors.New("the disk is almost full, and the base kept the space of removed records; the next attempt continues it")
)

// maintainer is the state of [Uploader.Maintain].
type maintainer struct {
	term          uint64
	elected       time.Duration
	contents      *repository.Contents // nil: the next attempt begins with a survey
	surveyed      time.Duration
	wantedSurveys uint64        // the value of progress.wantedSurveys when the last survey began
	based         time.Duration // when the newest base was made
	appended      uint64        // the log's Metrics.Bytes then, or at the election
	retry         time.Duration // no attempt before this time
	pause         time.Duration // before the last retry
}

// Maintain makes a base, and deletes unneeded objects, if it is time to.
func (u *Uploader) Maintain(ctx context.Context) {
	m, p := &u.maintainer, u.load()
	if !p.resumed || p.term != u.o.Node.Term() {
		m.contents = nil
		return
	}
	if m.term != p.term {
		*m = maintainer{term: p.term, elected: u.o.Now(), based: u.o.Now(), appended: u.o.Log.Metrics().Bytes}
	}
	if u.o.Now() < m.retry {
		return
	}
	err := u.maintain(ctx, p)
	if errors.Is(err, errNoTime) && u.o.Now()-m.elected < clockWait {
		m.contents = nil
		return
	}
	u.report(ctx, maintaining, err)
	if err == nil {
		m.pause = 0
		return
	}
	m.pause = min(max(2*m.pause, u.o.Interval/retriesPerInterval), refusalIntervals*u.o.Interval)
	m.contents, m.retry = nil, u.o.Now()+m.pause
}

func (u *Uploader) maintain(ctx context.Context, p progress) error {
	m, log := &u.maintainer, u.o.Log.Metrics()
	pause := min(u.keep()/surveysPerKeep, maxSurveyPause)
	surveyDue := m.contents == nil || m.wantedSurveys != p.wantedSurveys || u.o.Now()-m.surveyed >= u.surveyPause()
	if !surveyDue && p.gap == 0 {
		if u.o.Now()-m.based < pause/baseBackupsPerSurvey || log.Bytes-m.appended <= uint64(log.EntryBytes) {
			return nil
		}
		return u.writeBase(ctx, p, false)
	}
	low, _ := u.o.Node.Clocks(ctx)
	if low == 0 {
		return errNoTime
	}
	storedBefore := u.stored.Load()
	markers, err := u.survey(ctx, p)
	if err != nil {
		return err
	}
	m.wantedSurveys = p.wantedSurveys
	now, c := time.UnixMilli(low), m.contents
	window, pruneErr := u.prune(ctx, now) // a bucket that refuses deletions still gets bases
	u.stored.Add(c.Size() - storedBefore)
	u.describe(c)
	list := &scrubList{objects: c.DataObjects(), markers: markers, time: now}
	u.inTerm(p.term, func(p *progress) {
		p.surveys++
		p.window = window
		p.firstRestorable = oldestEnd(c)
		p.scrubList = list
	})
	return cmp.Or(u.writeBaseIfDue(ctx, now, pause), pruneErr)
}

// surveyPause returns the time between two surveys. The scrub learns of new objects from them, so a short scrub interval shortens it.
func (u *Uploader) surveyPause() time.Duration {
	pause := min(u.keep()/surveysPerKeep, maxSurveyPause)
	if u.o.ScrubInterval > 0 {
		return min(pause, u.o.ScrubInterval)
	}
	return pause
}

// prune deletes what precedes the newest complete base that is older than Config.Keep. Without such a base it deletes nothing, because
// objects that look unneeded may belong to a base whose manifest is missing. It also deletes nothing if the other nodes keep more.
func (u *Uploader) prune(ctx context.Context, now time.Time) (restoreWindow, error) {
	c, since := u.maintainer.contents, now.Add(-u.o.Keep)
	first := firstNeeded(c, since, now)
	if first < 0 || !u.o.Node.MayPruneBucket(ctx) {
		return restoreWindow{}, nil
	}
	err := c.Prune(ctx, first, now)
	return restoreWindow{since: since, oldest: oldestEnd(c)}, err
}

func (u *Uploader) writeBaseIfDue(ctx context.Context, now time.Time, pause time.Duration) error {
	c, p := u.maintainer.contents, u.load()
	switch {
	case p.term != u.maintainer.term:
		return core.ErrNotLeader
	case p.gap != 0, len(c.BaseBackups) == 0, c.Interrupted(), c.BaseBackups[len(c.BaseBackups)-1].Err != nil:
		return u.writeBase(ctx, p, false)
	case now.Sub(c.BaseBackups[len(c.BaseBackups)-1].Time).Abs() >= surveysPerBase*pause: // its time may be from a wrong clock
		return u.writeBase(ctx, p, true)
	}
	return nil
}

// survey reads the contents of the bucket, and checks that they are what the uploader expects.
func (u *Uploader) survey(ctx context.Context, p progress) (repository.DamageMarkers, error) {
	c, err := repository.List(ctx, u.o.Bucket, repository.Transfer{Parallel: u.concurrent(u.o.Parallel)})
	if err != nil {
		return nil, err
	}
	markers, err := repository.ListDamageMarkers(ctx, u.o.Bucket)
	if err != nil {
		return nil, err
	}
	c.AvoidDamaged(markers)
	if err := u.checkClaims(ctx, p.tenure); err != nil {
		return nil, err
	}
	if !planted.Bug("deposed leader prunes") {
		if err := u.confirm(ctx, p.term); err != nil {
			return nil, err
		}
	}
	end := endOf(c)
	err = c.CheckOwner(p.cluster)
	if err == nil {
		_, err = u.has(end)
	}
	if isRefusal(err) {
		u.suspend(p.term)
	}
	if err != nil {
		return nil, err
	}
	if _, err := c.Plan(repository.Point{}); p.gap == 0 && (err != nil || end.Index < p.confirmed.Index) {
		u.o.Logger.Error("the bucket has lost objects, so it needs a new base", "bucket", u.o.Bucket.String(), "err", errors.Join(c.Problems()...))
		u.inTerm(p.term, (*progress).beginGap)
	}
	u.maintainer.contents, u.maintainer.surveyed = c, u.o.Now()
	if !c.HasHead() {
		return markers, repository.WriteHead(ctx, u.o.Bucket, p.cluster, p.confirmed)
	}
	return markers, nil
}

// inTerm changes the progress, unless it is that of another term.
func (u *Uploader) inTerm(term uint64, change func(p *progress)) {
	u.update(func(p *progress) {
		if p.term == term {
			change(p)
		}
	})
}

// firstNeeded returns the position of the oldest base that a restore to a time, or a later one, can need. It returns -1 if no
// complete base is that old.
func firstNeeded(c *repository.Contents, since, now time.Time) int {
	first := -1
	for i, base := range c.BaseBackups {
		if base.Time.After(since) && !base.Time.After(now) {
			break // a later base with an earlier time is from a wrong clock, as is a base from the future
		}
		if base.Err == nil && !base.Time.After(since) {
			first = i
		}
	}
	if planted.Bug("base before window deleted") {
		first = min(first+1, max(len(c.BaseBackups)-1, 0))
	}
	return first
}

// oldestEnd returns the index at which the oldest base ends, or 0. A base with a damaged manifest does not count.
func oldestEnd(c *repository.Contents) (index uint64) {
	for _, base := range c.BaseBackups {
		if end := base.End.Index; end > 0 {
			index = min(cmp.Or(index, end), end)
		}
	}
	return index
}

// describe copies figures about the contents to the status.
func (u *Uploader) describe(c *repository.Contents) {
	var st Status
	if ranges := c.Ranges(); len(ranges) > 0 {
		st.OldestBaseBackup, st.NewestBaseBackup = ranges[0].BaseBackups[0].Time, c.BaseBackups[len(c.BaseBackups)-1].Time
	}
	if problems := c.Problems(); len(problems) > 0 {
		st.Damage = problems[0]
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	st.Failures = u.status.Failures
	u.status = st
}

// writeBase makes a base, which ends the gap in p, if there is one.
func (u *Uploader) writeBase(ctx context.Context, p progress, ifChanged bool) error {
	m, node := &u.maintainer, u.o.Node
	if !node.Catalog().CoversLog() {
		return catalog.ErrIncomplete
	}
	if err := u.checkClaims(ctx, p.tenure); err != nil {
		return err
	}
	began, appended := u.o.Now(), u.o.Log.Metrics().Bytes
	snap, err := u.o.Log.Snapshot(core.BackupState)
	if err != nil {
		return err
	}
	u.setSnapshot(snap)
	defer snap.Release()
	defer u.setSnapshot(nil)
	_, high := node.Clocks(ctx)
	if high == 0 {
		return errNoTime
	}
	if err := u.sync(); err != nil {
		return err
	}
	source := repository.Source{Files: snap.Files(), ReadAt: func(file int, to []byte, offset int64) error {
		if err := u.mayRead(p.term, snap); err != nil {
			return err
		}
		return snap.ReadAt(file, to, offset)
	}}
	base, sent, err := m.contents.WriteBaseBackup(ctx, source, repository.BaseBackupOptions{
		Transfer: u.transfer(u.o.Parallel/2, func(bytes int) { u.o.Pace(ctx, bytes) }),
		Cluster:  p.cluster, Time: time.UnixMilli(high), Confirmed: p.confirmed.Index, IfChanged: ifChanged,
		Confirm: func() error { return cmp.Or(u.checkClaims(ctx, p.tenure), u.confirm(ctx, p.term)) },
	})
	if err != nil {
		return err
	}
	m.based, m.appended = began, appended
	u.stored.Add(sent)
	if sent > 0 || !ifChanged {
		u.o.Logger.Info("uploaded a base", "bucket", u.o.Bucket.String(), "name", base.Name, "end_offset", base.End.Offset, "bytes", base.Size(), "new_bytes", sent)
	}
	u.inTerm(p.term, func(now *progress) {
		if now.gap == 0 || now.gap != p.gap {
			return
		}
		now.gap, now.confirmed = 0, base.End
		if now.next.Index > base.End.Index {
			now.confirmed = now.next
		}
	})
	u.mu.Lock()
	defer u.mu.Unlock()
	u.status.NewestBaseBackup = base.Time
	if u.status.OldestBaseBackup.IsZero() {
		u.status.OldestBaseBackup = base.Time
	}
	return nil
}

// mayRead returns an error if a base must not read more of its snapshot.
func (u *Uploader) mayRead(term uint64, snap *storage.Snapshot) error {
	switch {
	case u.o.Node.Term() != term:
		return core.ErrNotLeader
	case u.o.Node.DiskTight() && u.o.Log.HoldsRemoved(snap):
		return errTight
	}
	return nil
}

func (u *Uploader) setSnapshot(snap *storage.Snapshot) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.snapshot = snap
}
