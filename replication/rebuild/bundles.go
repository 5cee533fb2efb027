package rebuild

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/inspect"
	"github.com/zue-log/zue/storage/repository"
)

// bundleIndex remembers which bundles of direct topics the stubs of a log name.
type bundleIndex struct {
	// last has the last stub of each partition in each generation.
	last map[partitionGeneration]lastStub
	// sizes has all bundles, but only with Options.ListBundles.
	sizes map[batch.BundleID]uint32
	// needed has the folders that a restore to an earlier point needs.
	needed map[repository.Folder]bool
}

type partitionGeneration struct {
	partition  uint32
	generation uint64
}

type lastStub struct {
	partition uint32
	endOffset uint64 // in the partition
	bundle    batch.BundleID
}

func folderOf(id batch.BundleID) repository.Folder {
	return repository.Folder{Topic: id.Topic, Generation: id.Generation}
}

// noteStub adds a batch of the log to the index of bundles, if it is a stub.
func (s *Source) noteStub(row *batch.Row, body []byte, entryIndex uint64) {
	if !batch.IsStub(body) {
		return
	}
	stub, err := batch.ParseStub(body)
	if err != nil {
		return // the catalog reports it
	}
	if s.salvage.salvager != nil {
		s.salvage.salvager.NoteStub(row.Partition, stub.Bundle)
	}
	x := &s.bundles
	if x.last == nil {
		x.last, x.sizes = map[partitionGeneration]lastStub{}, map[batch.BundleID]uint32{}
		x.needed = map[repository.Folder]bool{}
	}
	key := partitionGeneration{row.Partition, stub.Bundle.Generation}
	x.last[key] = lastStub{row.Partition, row.Offset + uint64(row.Count), stub.Bundle}
	if s.opts.ListBundles {
		x.sizes[stub.Bundle] = stub.BundleSize
	}
	if entryIndex > s.baseBackupEndIndex() {
		x.needed[folderOf(stub.Bundle)] = true
	}
}

// liveStubs returns those of the last stubs that consumers can read at the point that the replay has reached, in the
// order of their partitions and offsets.
func (s *Source) liveStubs() (live []lastStub) {
	for _, stub := range s.bundles.last {
		if u, err := s.catalog.Reader().Usage(stub.partition); err == nil && u.Start < stub.endOffset {
			live = append(live, stub)
		}
	}
	slices.SortFunc(live, func(a, b lastStub) int {
		return cmp.Or(cmp.Compare(a.partition, b.partition), cmp.Compare(a.endOffset, b.endOffset))
	})
	return live
}

// noteNeededFolders records which folders a restore to the point that the replay has reached needs.
func (s *Source) noteNeededFolders() {
	for _, stub := range s.liveStubs() {
		s.bundles.needed[folderOf(stub.bundle)] = true
	}
}

// DirectTopics returns the sorted names of the topics that have records in bundles, which only the bucket has.
func (s *Source) DirectTopics() []string {
	names := map[string]bool{}
	for _, stub := range s.liveStubs() {
		t, _ := s.catalog.Reader().TopicOf(stub.partition)
		names[catalog.FormerName(t.Name)] = true
	}
	return slices.Sorted(maps.Keys(names))
}

// MissingBundles looks for one of the oldest bundles and for the newest bundle of each partition, and returns an error
// for each one that the bucket does not have, unless its loss was accepted.
func (s *Source) MissingBundles(ctx context.Context, b bucket.Bucket) (missing []error, err error) {
	live, checked := s.liveStubs(), map[batch.BundleID]bool{}
	for i, stub := range live {
		inMiddle := i > 0 && i+1 < len(live) && live[i-1].partition == live[i+1].partition
		if inMiddle || checked[stub.bundle] {
			continue
		}
		checked[stub.bundle] = true
		err := repository.CheckBundleOrMarker(ctx, b, stub.bundle)
		if errors.Is(err, repository.ErrMissing) {
			missing = append(missing, s.describeBundle(stub.bundle, err))
		} else if err != nil {
			return nil, err
		}
	}
	return missing, nil
}

// describeBundle adds the name of a bundle's topic to an error about the bundle.
func (s *Source) describeBundle(id batch.BundleID, err error) error {
	if t, exists := s.catalog.Reader().Visible().TopicOf(id.Topic); exists {
		return fmt.Errorf("records of the direct topic %q: %w", t.Name, err)
	}
	return fmt.Errorf("records of a direct topic that has been deleted: %w", err)
}

// neededBundles is a set of bundles to verify, each with the log that names it.
type neededBundles map[batch.BundleID]*Source

// add adds the bundles that a restore to any point of a log needs. The log must have been read with
// Options.ListBundles. Folders are deleted as a whole, so all bundles of a needed folder count.
func (n neededBundles) add(s *Source) {
	s.noteNeededFolders()
	for id := range s.bundles.sizes {
		if s.bundles.needed[folderOf(id)] && n[id] == nil {
			n[id] = s
		}
	}
}

// checkBundles verifies each needed bundle in the first of the buckets that has it, and adds any damage to verdict.
func (v *Verifier) checkBundles(
	ctx context.Context, verdict *Verdict, needed neededBundles, buckets []bucket.Bucket,
) error {
	if v.intactBundles == nil {
		v.intactBundles = map[batch.BundleID]int{}
	}
	var unread []batch.Stub
	for id, s := range needed {
		if _, intact := v.intactBundles[id]; !intact {
			unread = append(unread, batch.Stub{Bundle: id, BundleSize: s.bundles.sizes[id]})
		}
	}
	slices.SortFunc(unread, func(a, b batch.Stub) int { return bytes.Compare(a.Bundle.Name[:], b.Bundle.Name[:]) })
	found, damage, err := repository.VerifyBundles(ctx, buckets, unread, v.Transfer)
	if err != nil {
		return err
	}
	anyBucket, bad := repository.WithFallbacks(buckets...), map[batch.BundleID]error{}
	for i, stub := range unread {
		if damage[i] == nil {
			v.intactBundles[stub.Bundle] = found[i]
			continue
		}
		accepted, err := repository.IsLossAccepted(ctx, anyBucket, stub.Bundle)
		if err != nil {
			return err
		}
		if accepted {
			verdict.GivenUp++
			continue
		}
		bad[stub.Bundle] = damage[i]
	}
	for id := range needed {
		if v.intactBundles[id] > 0 {
			verdict.InFormer++
		}
	}
	var hasLoss map[batch.BundleID]bool
	if len(bad) > 0 && verdict.Newest != nil {
		hasLoss, err = verdict.Newest.findLostOffsets(ctx, anyBucket, bad, &verdict.Lost)
	}
	for _, stub := range unread {
		// Nothing is lost if the log has only aborted or intact batches there, and an operator could not accept that.
		lost, examined := hasLoss[stub.Bundle]
		isHarmless := err == nil && examined && !lost && needed[stub.Bundle] == verdict.Newest
		if damage := bad[stub.Bundle]; damage != nil && !isHarmless {
			verdict.Problems = append(verdict.Problems, needed[stub.Bundle].describeBundle(stub.Bundle, damage))
		}
	}
	return verdict.recordIfDamage(err)
}

// findLostOffsets reads the log again, and adds to loss the offsets that consumers cannot read because of the bad
// bundles, each of which comes with its error. Remembering all stubs in the first pass would take too much memory.
//
// For each bad bundle that the log names, hasLoss says whether a batch that is not aborted is affected. That includes
// trimmed batches, which a restore to an earlier point may need.
func (s *Source) findLostOffsets(
	ctx context.Context, b bucket.Bucket, bad map[batch.BundleID]error, loss *repository.Loss,
) (hasLoss map[batch.BundleID]bool, err error) {
	metadata, isAborted := s.catalog.Reader(), s.abortedBatches()
	hasLoss = map[batch.BundleID]bool{}
	return hasLoss, s.walk(ctx, func(item inspect.Item) error {
		e, isEntry := item.(*inspect.EntryItem)
		if !isEntry {
			return nil
		}
		if e.Entry.Index > s.End.Index {
			return errStopWalk
		}
		for row, body := range e.Entry.Batches() {
			if !batch.IsStub(body) {
				continue
			}
			stub, err := batch.ParseStub(body)
			if err != nil || bad[stub.Bundle] == nil {
				continue
			}
			if _, examined := hasLoss[stub.Bundle]; !examined {
				hasLoss[stub.Bundle] = false
			}
			if isAborted(row, body) {
				continue
			}
			if errors.Is(bad[stub.Bundle], repository.ErrDamaged) {
				err := repository.CheckBatch(ctx, b, stub)
				if err == nil {
					continue // the damage is in another part of the bundle
				}
				if !errors.Is(err, repository.ErrDamaged) {
					return err
				}
			}
			hasLoss[stub.Bundle] = true
			usage, err := metadata.Usage(row.Partition) // fails if the topic was deleted
			end := row.Offset + uint64(row.Count)
			if err != nil || end <= usage.Start {
				continue
			}
			topic, _ := metadata.TopicOf(row.Partition)
			loss.Add(repository.LostRange{
				Topic: catalog.FormerName(topic.Name), Partition: slices.Index(topic.Partitions, row.Partition),
				First: max(row.Offset, usage.Start), Last: end - 1,
			})
		}
		return nil
	})
}
