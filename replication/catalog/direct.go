package catalog

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/batch"
)

// The batches of a direct topic are in bundles in the bucket, and the log has a stub for each. The catalog only decides
// which generations of bundles a new stub may name. docs/internals/direct-topics.md has the design.

// Values of the setting [Storage].
const (
	localStorage  = "local"
	directStorage = "direct"
)

// ErrGeneration is wrapped by the error for a stub whose bundle is of a generation that is not accepted any more. The
// batch can be uploaded again.
var ErrGeneration = errors.New("the upload to the bucket has taken too long, or the leader has changed: retry")

// controlGeneration is the type byte of the log entry that replaces the [Generation].
var controlGeneration = defineControl(0x1d)

// Generation is the state from which bundles get their generation.
type Generation struct {
	// Current is the generation of new bundles. It never falls.
	Current uint64
	// Incomplete says that the cluster's bucket may be missing bundles, until a leader has compared it with all stubs.
	Incomplete bool
}

// OldestAccepted returns the oldest generation that a new stub may name, if the current one is given.
func OldestAccepted(current uint64) uint64 { return max(current, 1) - 1 }

func (g Generation) appendTo(dst []byte) []byte {
	incomplete := uint64(0)
	if g.Incomplete {
		incomplete = 1
	}
	return field.AppendUvarints(dst, g.Current, incomplete)
}

func readGeneration(d *field.Reader) Generation {
	return Generation{Current: d.UvarintUpTo(maxOffset), Incomplete: d.UvarintUpTo(1) == 1}
}

// RaiseGeneration proposes the next generation, after which stubs of the present one are still accepted. The node must
// still lead in the given term.
func RaiseGeneration(term uint64) *Proposal {
	return proposeGeneration(term, func(g *Generation) { g.Current++ })
}

// SkipGeneration proposes a generation after which no stub of an earlier one is accepted, for a leader that is taking
// over the bucket. incomplete says that the bucket may be missing bundles.
func SkipGeneration(term uint64, incomplete bool) *Proposal {
	return proposeGeneration(term, func(g *Generation) {
		g.Current += 2
		g.Incomplete = g.Incomplete || incomplete
	})
}

// SetIncomplete proposes a change of [Generation.Incomplete]. The node must still lead in the given term.
func SetIncomplete(term uint64, incomplete bool) *Proposal {
	return proposeGeneration(term, func(g *Generation) { g.Incomplete = incomplete })
}

func proposeGeneration(term uint64, change func(*Generation)) *Proposal {
	return &Proposal{Conditional: true, Term: &term, encode: func(c *Catalog, _ Leader) ([]byte, error) {
		g := *c.generation.latest()
		change(&g)
		return g.appendTo([]byte{controlGeneration}), nil
	}}
}

// generationTable is the part of the catalog that has the [Generation].
type generationTable struct{ versioned[Generation] }

func (t *generationTable) reset(*origin) { *t = generationTable{} }

func (t *generationTable) add(e *entry) error {
	switch {
	case e.beginsCheckpoint():
		*t.change(e) = e.part.generation
	case e.controlType == controlGeneration:
		d := field.NewReader(e.Body[1:])
		g := readGeneration(&d)
		if d.End() != nil {
			return fmt.Errorf("%w: generation", ErrMalformed)
		}
		*t.change(e) = g
	}
	return nil
}

func (t *generationTable) checkpoint(d *checkpointDraft) { d.generation = *t.latest() }

// checkpointBytes returns 0, because the table adds only two numbers to a checkpoint.
func (t *generationTable) checkpointBytes() int { return 0 }

// CheckStub returns an error unless a stub for a bundle may be appended to an existing partition now. The catalog must
// have seen all proposed changes of metadata. The error wraps [ErrGeneration] or batch.ErrMalformed.
func (c *Catalog) CheckStub(partition uint32, bundle batch.BundleID) error {
	if !c.topics.policies.policy(partition).Direct || *c.topics.firstOfTopic(partition) != bundle.Topic {
		return fmt.Errorf("%w: a stub for a bundle of another topic", batch.ErrMalformed)
	}
	current := c.generation.latest().Current
	tooOld := bundle.Generation < OldestAccepted(current)
	if planted.Bug("old generation accepted") {
		tooOld = false
	}
	if tooOld || bundle.Generation > current {
		return fmt.Errorf("bundle of generation %d in generation %d: %w", bundle.Generation, current, ErrGeneration)
	}
	return nil
}

// Generation returns the committed generation.
func (r ObjectReader) Generation() Generation {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.generation.committed
}

// HasDirectTopics reports whether any direct topic exists. It is fast enough to be called for each request.
func (r ObjectReader) HasDirectTopics() bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return len(r.topics.policies.direct) > 0
}

// DirectTopicOf returns the number of the first partition of a partition's topic, if that is a direct topic.
func (r ObjectReader) DirectTopicOf(partition uint32) (topic uint32, isDirect bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if !r.topics.policies.direct[partition] {
		return 0, false
	}
	return *r.topics.firstOfTopic(partition), true
}

// SettingsChecksum returns a checksum of the settings of a partition's topic, which is the same on all nodes that have
// applied the same changes of that topic.
func (r ObjectReader) SettingsChecksum(partition uint32) uint32 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return batch.Checksum([]byte(r.topics.policies.settings(partition).encoded))
}

// DirectTopics is a consistent snapshot of what the floors of a base backup are computed from.
type DirectTopics struct {
	Generation    Generation
	NextPartition uint32 // the number of the next new partition
	Topics        []Topic
}

// DirectTopics returns the committed direct topics, in the order of their creation.
func (r ObjectReader) DirectTopics() DirectTopics {
	r.mu.RLock()
	defer r.mu.RUnlock()
	d := DirectTopics{Generation: r.generation.committed, NextPartition: r.topics.counters.committed.nextPartition}
	for _, partition := range slices.Sorted(maps.Keys(r.topics.policies.direct)) {
		if *r.topics.firstOfTopic(partition) == partition {
			t, _ := r.topics.topicOf(partition, inCommitted)
			d.Topics = append(d.Topics, t)
		}
	}
	return d
}

// checkStorage validates the setting storage, and the settings that a direct topic cannot have. old holds the settings
// before the change, and s those after it.
func (s settings) checkStorage(ch *Change, old settings, defaults Policy) error {
	p, t := s.policy(defaults), s.table()
	was := old.table()
	refuse := func(setting Setting, reason string) error {
		return settingError(fmt.Sprintf("%s=%s: a topic with %s=%s %s", setting, t.value(setting), Storage,
			directStorage, reason))
	}
	switch {
	case ch.Op != Create && t.value(Storage) != was.value(Storage):
		return settingError(fmt.Sprintf("%s=%s: it can be set only when a topic is created, and this topic has %s",
			Storage, t.value(Storage), was.value(Storage)))
	case !p.Direct:
		return nil
	case p.Compact:
		return refuse(CleanupPolicy, "cannot be compacted")
	case p.Tiering.Enabled:
		return refuse(RemoteStorage, "has its records in the bucket already")
	case t.number(RetentionBytes) >= 0:
		return refuse(RetentionBytes, "has no limit for its size: use "+RetentionMillis.String())
	}
	return nil
}
