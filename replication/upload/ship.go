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
	headIntervals      = 20 // between two heads while the log grows
	refusalIntervals   = 4  // between two attempts after a refusal
	retriesPerInterval = 15 // after other errors
	verifyShare        = 4  // verifying this many bytes counts as sending one
)

// shipper is the state of [Uploader.Ship].
type shipper struct {
	retry               time.Duration    // no attempt before this time
	failed              bool             // the last attempt has failed
	appended            uint64           // the log's Metrics.Bytes at progress.shipped
	archivedSegmentTime time.Duration    // when the last pieces were cut
	pacedUntil          time.Duration    // the upload in progress hurries from then on
	head                storage.Position // that the last head of this term confirms
	headTime            time.Duration    // when it was written
	lastArchivedSegment string           // the key of the last uploaded piece; empty if there is none, or it is gone
}

// Ship uploads new entries if it is time to. flush makes it upload all committed entries and the head now, for a node that stops.
func (u *Uploader) Ship(ctx context.Context, flush bool) {
	term := u.o.Node.Term()
	if p := u.load(); p.term != term {
		if p.resumed && !u.shipper.failed { // the cluster may have lost its majority
			u.attempt(ctx, true)
		}
		u.begin(term)
	}
	switch {
	case term == 0:
		u.update(func(p *progress) { p.shipped = u.o.Now() })
	case flush && !u.shipper.failed, u.o.Now() >= u.shipper.retry:
		u.attempt(ctx, flush)
	}
}

// begin forgets what the uploader knew in its last term.
func (u *Uploader) begin(term uint64) {
	u.shipper = shipper{}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.progress = progress{tenure: tenure{term: term, writer: u.o.Random()}, shipped: u.o.Now(), gaps: u.progress.gaps}
	u.status, u.failures = Status{Failures: u.status.Failures}, [kindsOfWork]error{}
}

func (u *Uploader) attempt(ctx context.Context, flush bool) {
	var err error
	p := u.load()
	switch {
	case !p.resumed:
		flush = true
		err = u.resume(ctx)
	case u.o.Now()-p.checkedAt >= checkIntervals*u.o.Interval:
		err = cmp.Or(u.checkClaims(ctx, p.tenure), u.checkLastArchivedSegment(ctx))
	}
	if err == nil {
		err = u.ship(ctx, flush || u.shipper.failed)
	}
	u.report(ctx, shipping, err)
	u.shipper.failed = err != nil
	switch {
	case isRefusal(err) && !p.resumed: // after a new refusal, the next attempt comes sooner, because resume must save it
		u.shipper.retry = u.o.Now() + refusalIntervals*u.o.Interval
	case err != nil:
		u.shipper.retry = u.o.Now() + u.o.Interval/retriesPerInterval
	}
}

// ship uploads the committed entries if they are due, or if flush is set. It then writes the head if that is due.
func (u *Uploader) ship(ctx context.Context, flush bool) error {
	s, p := &u.shipper, u.load()
	now, appended, end := u.o.Now(), u.o.Log.Metrics().Bytes, u.committed()
	pause := u.o.Interval * 2 / 3 // the rest is for the upload, or for an election
	resting := p.next.Index >= end
	due := flush || now-p.shipped >= pause || appended-s.appended >= uint64(u.o.ArchivedSegmentBytes)
	if !resting && !due {
		return nil
	}
	if !resting {
		s.pacedUntil = p.shipped + u.o.Interval*3/4
		if flush {
			s.pacedUntil = now
		}
		if err := u.shipUpTo(ctx, end); err != nil {
			return err
		}
		s.archivedSegmentTime = now
	}
	s.appended = appended
	u.update(func(p *progress) { p.shipped = now })
	p = u.load()
	headDue := flush || s.head.Index == 0 || now-s.archivedSegmentTime >= 2*pause || now-s.headTime >= headIntervals*u.o.Interval
	if p.confirmed == s.head || !headDue {
		return nil
	}
	if err := u.checkCurrentClaim(ctx, p.tenure); err != nil {
		return err
	}
	if err := repository.WriteHead(ctx, u.o.Bucket, p.cluster, p.confirmed); err != nil {
		return err
	}
	s.head, s.headTime = p.confirmed, now
	return nil
}

// shipUpTo uploads the entries up to index end. If neither the log nor the bucket has some of them, it skips all of them.
func (u *Uploader) shipUpTo(ctx context.Context, end uint64) error {
	if err := u.sync(); err != nil {
		return err
	}
	parallel := u.o.Parallel
	if u.shipper.failed { // each piece is read before its request can fail
		parallel = 1
	}
	for ; u.load().next.Index < end; parallel = u.o.Parallel {
		err := u.shipRound(ctx, end, parallel)
		if errors.Is(err, storage.ErrNoEntry) {
			err = u.skipCleaned(ctx)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// checkLastArchivedSegment asks for a survey if the last piece is gone. It may just have expired. But if a recent copy has replaced the bucket, or the
// piece has gone to a mount point, the later pieces cannot be restored until there is a new base.
func (u *Uploader) checkLastArchivedSegment(ctx context.Context) error {
	s := &u.shipper
	if s.lastArchivedSegment == "" {
		return nil
	}
	found, err := repository.Exists(ctx, u.o.Bucket, s.lastArchivedSegment)
	if err == nil && !found {
		s.lastArchivedSegment = ""
		u.update(func(p *progress) { p.wantedSurveys++ })
	}
	return err
}

// skipCleaned moves the upload past entries that the log no longer has. The bucket may reach beyond them, because the upload may have
// resumed at an outdated head. If it does not, the upload continues after the last committed entry, and asks for a new base.
func (u *Uploader) skipCleaned(ctx context.Context) error {
	p := u.load()
	if u.o.Node.Term() != p.term {
		return core.ErrNotLeader
	}
	archived, continues, err := u.surveyEnd(ctx, p.term)
	if isRefusal(err) {
		u.suspend(p.term)
	}
	if err != nil {
		return err
	}
	if continues && archived.Index > p.next.Index {
		u.advance(archived)
		return nil
	}
	next, err := u.o.Log.PositionAfter(u.committed())
	if err != nil {
		return err
	}
	u.o.Logger.Warn("the log was cleaned before it was uploaded, so the bucket needs a new base", "bucket", u.o.Bucket.String(),
		"from_offset", p.next.Offset, "to_offset", next.Offset)
	u.update(func(p *progress) {
		p.next = next
		p.beginGap()
	})
	return nil
}

// shipRound uploads up to count pieces at the same time.
func (u *Uploader) shipRound(ctx context.Context, end uint64, count int) error {
	p := u.load()
	if err := u.checkCurrentClaim(ctx, p.tenure); err != nil {
		return err
	}
	if err := u.checkLastArchivedSegment(ctx); err != nil {
		return err
	}
	pace := func(bytes int) { // a burst would delay appends, but the interval comes first
		if u.o.Now() < u.shipper.pacedUntil {
			u.o.Pace(ctx, bytes)
		}
	}
	var uploads []repository.Upload
	for after := p.next.Index; after < end && len(uploads) < count; {
		entries, err := u.o.Log.Excerpt(after, end, u.o.ArchivedSegmentBytes, func(bytes int) { pace(bytes / verifyShare) })
		if err != nil && len(uploads) > 0 {
			break // the next round gets the error
		}
		if err != nil {
			return err
		}
		defer entries.Release()
		piece := repository.ArchivedSegment{Cluster: p.cluster, Confirmed: p.confirmed.Index}
		err = entries.VisitControl(func(_ uint64, body []byte) {
			if clock, ok := catalog.ParseClockEntry(body); ok {
				piece.Passed = max(clock.Earliest, 0)
			}
			piece.Deletes = piece.Deletes || catalog.Deletes(body, "")
		})
		if err != nil {
			return err
		}
		uploads, after = append(uploads, repository.Upload{ArchivedSegment: piece, Entries: entries}), entries.Last.Index
	}
	stored, err := repository.WriteArchivedSegments(ctx, u.o.Bucket, uploads, u.transfer(count, pace))
	if planted.Bug("failed piece counts") {
		stored = len(uploads)
	}
	for _, piece := range uploads[:stored] {
		u.stored.Add(piece.Entries.Size())
	}
	if stored > 0 {
		u.shipper.lastArchivedSegment = uploads[stored-1].Key()
		u.advance(uploads[stored-1].Entries.Last)
	}
	return err
}

// advance records that the bucket has the entries up to a position.
func (u *Uploader) advance(to storage.Position) {
	u.update(func(p *progress) {
		p.next = to
		if p.gap == 0 && to.Index > p.confirmed.Index {
			p.confirmed = to
		}
	})
}
