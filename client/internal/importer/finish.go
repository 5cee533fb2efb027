package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// FinishOptions configures [Importer.Finish].
type FinishOptions struct {
	// Quiet is the minimum time for which the source must receive no new records.
	Quiet time.Duration
	// SkipComparison compares only the last record of each partition.
	SkipComparison bool
	// AllowMembers copies the offsets of groups that still consume from the source. They can get records twice.
	AllowMembers bool
	// AllowExpired finishes even if Zue's retention will then remove records that a group has not read.
	AllowExpired bool
	// AllowMissingACLs finishes even if the source may have ACLs, but none that allows anything can be copied.
	AllowMissingACLs bool
	// SkipGroups has groups whose offsets are not copied.
	SkipGroups []string
}

// Finished lists what [Importer.Finish] has migrated. Topics is empty if an earlier call had finished all topics.
type Finished struct {
	Topics []string `json:"topics"`
	Groups []string `json:"groups"`
	ACLs   int      `json:"acls"`
	Others []string `json:"other_topics"` // of the source, which were not selected
}

// Finish completes an import. It copies the remaining records, compares Zue with the source, copies the committed
// offsets and the ACLs, and opens the topics for appends. It fails if the source still receives records or has an open
// transaction. After an error, it is safe to call Finish again.
//
// If Options.Selection is empty, Finish applies to the topics that are being imported. If that import was also started
// without a selection, Finish includes the topics that have been created in the source since.
func (im *Importer) Finish(ctx context.Context, o FinishOptions) (*Finished, error) {
	if err := im.inheritSelection(ctx); err != nil {
		return nil, err
	}
	first, err := im.takeSnapshot(ctx)
	if err != nil {
		return nil, err
	}
	quietUntil := time.Now().Add(o.Quiet)
	if err := cmp.Or(im.reportConflicts(first), im.checkNoTransaction(ctx, first)); err != nil {
		return nil, err
	}
	if len(first.topics) == 0 && len(first.finished) == 0 {
		return nil, errors.New(`no selected topic is being imported from this source: begin with "import run"`)
	}
	if len(first.topics) == 0 {
		// An earlier call has finished all topics. Check that nobody has written to the source since, and copy the
		// schemas, in case that call had no registry.
		grown := im.checkNoGrowth(ctx, first.finished)
		err := im.finishSchemas(ctx, first, im.takeSamples(ctx, first.finished))
		return &Finished{Others: first.unselected}, cmp.Or(err, grown)
	}
	if !o.AllowMissingACLs {
		if err := im.checkACLs(ctx, first); err != nil {
			return nil, err
		}
	}
	if err := im.Run(ctx, RunOptions{skipAllGroups: true}); err != nil {
		return nil, err
	}
	// Wait out o.Quiet, so that a producer that is still running shows up in the source's end offsets.
	if err := pause(ctx, time.Until(quietUntil)); err != nil {
		return nil, err
	}
	// Comparing all records can take a long time, so check both before and after it that the import can be finished.
	checked, groups, err := im.checkReadyToFinish(ctx, first, o)
	if err != nil {
		return nil, err
	}
	s := checked
	if !o.SkipComparison {
		if err := im.compareAll(ctx, checked); err != nil {
			return nil, err
		}
		if s, groups, err = im.checkReadyToFinish(ctx, first, o); err != nil {
			return nil, err
		}
	}
	done, err := im.copyMetadata(ctx, s, groups)
	if err != nil {
		return nil, err
	}
	// The offsets that are still provisional belong to skipped groups, or to groups that the source no longer has.
	skipped := func(group string) bool { return slices.Contains(o.SkipGroups, group) }
	if err := im.settleProvisional(ctx, s.topics, skipped); err != nil {
		return nil, err
	}
	if err := im.finishSchemas(ctx, s, nil); err != nil {
		return nil, err
	}
	return done, im.finishTopics(ctx, checked)
}

// inheritSelection determines the topics to finish if the user has not selected any: all topics of the source if the
// import was started for all topics, and otherwise only those whose import has begun.
func (im *Importer) inheritSelection(ctx context.Context) error {
	if im.opts.Selection != (Selection{}) {
		return nil
	}
	im.begunOnly = true // for this snapshot
	begun, err := im.takeSnapshot(ctx)
	if err != nil {
		return err
	}
	im.begunOnly = !slices.ContainsFunc(begun.topics, (*topic).importedWithoutFilter)
	return nil
}

// checkNoTransaction returns an error if s shows an unavailable partition or an open transaction in the source. The
// last stable offset is requested before the end offset, so an ordinary append in between looks like a transaction.
// A second snapshot tells the two cases apart.
func (im *Importer) checkNoTransaction(ctx context.Context, s *snapshot) error {
	if err := s.unavailable(); err != nil {
		return err
	}
	// Comparing a snapshot with itself checks only for open transactions.
	if s.checkUnchanged(s) == nil {
		return nil
	}
	again, err := im.takeSnapshot(ctx)
	if err != nil {
		return err
	}
	return again.checkUnchanged(s)
}

// checkUnchanged returns an error if the source has an open transaction, or has new partitions or different end offsets
// compared with an earlier snapshot.
func (s *snapshot) checkUnchanged(earlier *snapshot) error {
	if err := s.unavailable(); err != nil {
		return err
	}
	ends := map[partitionKey]int64{}
	for _, t := range earlier.topics {
		for _, p := range t.partitions {
			ends[partitionKey{t.identity + t.name, p.index}] = p.highWatermark
		}
	}
	for _, t := range s.topics {
		for _, p := range t.partitions {
			switch end, known := ends[partitionKey{t.identity + t.name, p.index}]; {
			case !known:
				return fmt.Errorf("the source still changes: %s is new; run the command again", p)
			case end != p.highWatermark:
				return fmt.Errorf("the source still grows: the end of %s has moved from %d to %d: stop its producers",
					p, end, p.highWatermark)
			case p.lastStable < p.highWatermark:
				return fmt.Errorf("the source has an open transaction in %s, from offset %d on: stop its producer, "+
					"and wait for its end", p, p.lastStable)
			}
		}
	}
	return nil
}

// checkReadyToFinish checks that the import can be finished, and returns the current topics, offsets and groups. It
// requires:
//   - The source has not changed since firstSnapshot was taken.
//   - Zue has all records.
//   - No group would skip or repeat records after moving to Zue, unless the options allow that.
func (im *Importer) checkReadyToFinish(
	ctx context.Context, firstSnapshot *snapshot, o FinishOptions,
) (*snapshot, []group, error) {
	// Fetch the groups before the end offsets, so that no committed offset is beyond the end of its partition.
	groups, err := im.groups(ctx, firstSnapshot, o.SkipGroups)
	if err != nil {
		return nil, nil, err
	}
	s, err := im.takeSnapshot(ctx)
	if err != nil {
		return nil, nil, err
	}
	if err := cmp.Or(im.reportConflicts(s), s.checkUnchanged(firstSnapshot)); err != nil {
		return nil, nil, err
	}
	if len(s.topics) != len(firstSnapshot.topics) {
		return nil, nil, errors.New("another command has finished topics of this import; run the command again")
	}
	for _, t := range s.topics {
		incomplete := func(p *partition) bool { return p.zueEnd != p.highWatermark }
		if len(t.zue.Partitions) != len(t.partitions) || slices.ContainsFunc(t.copiedPartitions(), incomplete) {
			return nil, nil, errChangedCopy(t)
		}
	}
	if err := im.checkExpiring(ctx, s, groups, o); err != nil {
		return nil, nil, err
	}
	if o.AllowMembers {
		return s, groups, nil
	}
	return s, groups, im.checkStopped(ctx, s, groups)
}

// compareAll compares every record of the topics in s between the source and Zue, several partitions at a time.
func (im *Importer) compareAll(ctx context.Context, s *snapshot) error {
	comparisons, ctx := errgroup.WithContext(ctx)
	comparisons.SetLimit(workers)
	for _, p := range s.copiedPartitions() {
		comparisons.Go(func() error { return im.compareWhole(ctx, p) })
	}
	return comparisons.Wait()
}

// compareWhole compares all records of a partition between the source and Zue. It starts over if the source's retention
// removes records in the meantime. It retries temporary failures, such as a change of leader, for Options.Timeout.
func (im *Importer) compareWhole(ctx context.Context, p *partition) error {
	var firstFailure time.Time
	for {
		start := p.logStart
		err := im.compare(ctx, p, max(start, p.zueStart), completeCopy)
		if err == nil {
			return nil
		}
		im.source.refresh(ctx, p.sourcePartition)
		if p.logStart > start {
			continue
		}
		if firstFailure.IsZero() {
			firstFailure = time.Now()
		}
		permanent := errors.As(err, new(*conflict)) || isPermanent(err)
		if permanent || time.Since(firstFailure) > im.opts.Timeout || pause(ctx, roundPause) != nil {
			return err
		}
	}
}

// checkNoGrowth fails if partitions are longer in the source than in Zue although their import is finished, which means
// that a producer has kept writing to the source. It warns about each of them.
func (im *Importer) checkNoGrowth(ctx context.Context, finished []*topic) (err error) {
	for _, t := range finished {
		im.source.listOffsets(ctx, t.partitions)
		for i, p := range t.partitions[:min(len(t.partitions), len(t.zue.Partitions))] {
			if end := t.zue.Partitions[i].LastStableOffset; p.err == nil && uint64(p.highWatermark) > end {
				im.warn(fmt.Sprintf("%s ends at offset %d in the source, but at %d in Zue", p, p.highWatermark, end))
				err = errors.New("a producer has written to the source after the finish, and Zue is missing these records")
			}
		}
	}
	return err
}

// copyMetadata copies the latest settings of the topics, the offsets of groups, and the ACLs.
func (im *Importer) copyMetadata(ctx context.Context, s *snapshot, groups []group) (*Finished, error) {
	clear(im.settingsCopied) // so that every topic's settings are copied again
	_, err := im.syncTopics(ctx, s)
	if err := cmp.Or(err, im.reportConflicts(s)); err != nil {
		return nil, err
	}
	done := &Finished{Topics: namesOf(s.topics), Others: s.unselected}
	for _, g := range groups {
		if err := im.commit(ctx, &g, done.Topics); err != nil {
			return nil, err
		}
		done.Groups = append(done.Groups, g.name)
		if g.running {
			im.warn(fmt.Sprintf("group %q still has members in the source: restart them with Zue's address", g.name))
		}
	}
	done.ACLs, err = im.copyACLs(ctx, s)
	return done, err
}

// finishTopics ends the import of the topics in s, which opens them for appends. It fails if an abort or a restore has
// replaced or shortened one of Zue's copies since s was taken.
func (im *Importer) finishTopics(ctx context.Context, s *snapshot) error {
	copies, err := im.zueTopics(ctx)
	if err != nil {
		return err
	}
	intact := func(then, now api.TopicPartition) bool {
		return now.Number == then.Number && now.LastStableOffset >= then.LastStableOffset
	}
	topics := map[string]uint32{}
	for _, t := range s.topics {
		if !slices.EqualFunc(t.zue.Partitions, copies[t.name].Partitions, intact) {
			return errChangedCopy(t)
		}
		topics[t.name] = t.zueID()
	}
	limited, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	err = im.opts.Zue.FinishImports(limited, topics)
	if refusedWith(err, wire.CodeUnknownTopic) {
		return fmt.Errorf(`%w: another command has just removed it, but the other topics are finished; `+
			`begin again with "import run"`, err)
	}
	if err != nil {
		return err
	}
	im.deleteCheckpoints(ctx, s.topics)
	return nil
}

func errChangedCopy(t *topic) error {
	return fmt.Errorf(`another command has changed the copy of topic %s; run "import run" and this command again`,
		t.name)
}
