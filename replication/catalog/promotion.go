package catalog

import (
	"encoding/binary"
	"errors"
	"math"
	"slices"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/storage"
)

// maxPromotions is the number of promotions that a log remembers.
const maxPromotions = 16

// ErrDrill is the error for records and changes that are sent to a cluster that a read-only drill has formed.
var ErrDrill = errors.New(
	"this cluster is a read-only disaster recovery drill: remove its address from the client's bootstrap servers")

// PromotionMode says whether a promotion replaces the standby's cluster, or only rehearses that.
type PromotionMode uint8

// The modes of a promotion.
const (
	// Takeover replaces the former cluster, whose nodes stop when they learn of it.
	Takeover PromotionMode = iota
	// Drill leaves the former cluster running. A client could mistake the new one for the real cluster, so it refuses
	// records for users' topics, and the server refuses all other changes.
	Drill
	// WritableDrill is like Drill, but accepts records.
	WritableDrill
)

// Promotion records that a standby has formed a new cluster from its log. See docs/internals/standby.md. The old
// cluster gets it as JSON, whose members must therefore never change.
type Promotion struct {
	// Former is the id of the standby's cluster, and Cluster that of the new one.
	Former  uint64        `json:"former,string"`
	Cluster uint64        `json:"cluster,string"`
	Mode    PromotionMode `json:"mode"`
	// End is the position at which the standby's log ended. The former cluster's log is the same up to CommitIndex, and
	// usually up to End.
	End         storage.Position `json:"end"`
	CommitIndex uint64           `json:"commit_index"`
	// HadBucket says that the former cluster had a continuous backup.
	HadBucket bool `json:"had_bucket"`
	// CompleteUpToMillis is a time, in Unix milliseconds, before which the standby had every record that the former
	// cluster acknowledged. It is 0 if the log had no clock entry.
	CompleteUpToMillis int64 `json:"complete_up_to"`
}

// Promotions lists the promotions through which a log has passed, oldest first. It must not be modified.
type Promotions []Promotion

// Replacing returns the promotion in which this log has replaced a cluster, or false if it has not. A drill replaces
// no cluster.
func (l Promotions) Replacing(cluster uint64) (Promotion, bool) {
	for _, p := range slices.Backward(l) {
		if p.Mode != Takeover {
			break // this cluster descends from a drill, so the earlier takeovers belong to the real one
		}
		if p.Former == cluster {
			return p, true
		}
	}
	return Promotion{}, false
}

// appendTo encodes the list for a checkpoint.
func (l Promotions) appendTo(dst []byte) []byte {
	dst = append(dst, byte(len(l)))
	for _, p := range l {
		dst = binary.LittleEndian.AppendUint64(dst, p.Former)
		dst = binary.LittleEndian.AppendUint64(dst, p.Cluster)
		dst = binary.LittleEndian.AppendUint64(dst, p.End.ChainHash)
		dst = field.AppendUvarints(dst,
			uint64(p.Mode), p.End.Index, p.End.Term, p.End.Offset, p.CommitIndex, uint64(p.CompleteUpToMillis))
		dst = field.AppendBool(dst, p.HadBucket)
	}
	return dst
}

// readPromotions decodes a checkpoint's list of promotions.
func readPromotions(d *field.Reader) (l Promotions) {
	for n := d.UvarintUpTo(maxPromotions); n > 0 && !d.Failed(); n-- {
		p := Promotion{Former: d.Uint64(), Cluster: d.Uint64(), End: storage.Position{ChainHash: d.Uint64()}}
		p.Mode = PromotionMode(d.UvarintUpTo(uint64(WritableDrill)))
		p.End.Index, p.End.Term, p.End.Offset = d.Uvarint(), d.Uvarint(), d.Uvarint()
		p.CommitIndex = d.Uvarint()
		p.CompleteUpToMillis = int64(d.UvarintUpTo(math.MaxInt64))
		p.HadBucket = d.Bool()
		l = append(l, p)
	}
	return l
}

// promotionTable is the part of the catalog that lists the log's promotions. Only checkpoints contain the list.
type promotionTable struct{ versioned[Promotions] }

func (t *promotionTable) reset(*origin) { *t = promotionTable{} }

func (t *promotionTable) add(e *entry) error {
	if e.beginsCheckpoint() {
		*t.change(e) = e.part.promotions
	}
	return nil
}

func (t *promotionTable) checkpoint(d *checkpointDraft) { d.promotions = *t.latest() }

// checkpointBytes returns 0, because the list is too small to matter for the size of a checkpoint.
func (t *promotionTable) checkpointBytes() int { return 0 }

// Lineage describes the most recent promotions and terms through which a log has passed.
type Lineage struct {
	Promotions Promotions
	Terms      Terms
}

// Lineage returns the lineage of the committed entries. It may be incomplete while the catalog is still loading.
func (r *Reader) Lineage() Lineage {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return Lineage{Promotions: r.promotions.committed, Terms: r.terms.committed}
}

// Promotion returns the promotion that has formed the current cluster, or false if it was formed in another way.
func (r *Reader) Promotion() (Promotion, bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.promotion()
}

// promotion implements [Reader.Promotion] without the lock.
func (t *tables) promotion() (Promotion, bool) {
	all := t.promotions.committed
	if len(all) == 0 || all[len(all)-1].Cluster != t.topics.cluster {
		return Promotion{}, false // the log may have been restored since
	}
	return all[len(all)-1], true
}

// IsReadOnlyDrill reports whether the cluster must refuse records for users' topics: see [Drill].
func (c *Catalog) IsReadOnlyDrill() bool {
	p, _ := c.promotion()
	return p.Mode == Drill
}

// Promote is like [Catalog.Rebootstrap], and also adds p to the log's promotions.
func (c *Catalog) Promote(p Promotion, random uint32) {
	c.Rebootstrap(random, MinLevel)
	c.mu.Lock()
	defer c.mu.Unlock()
	all := append(slices.Clone(c.promotions.committed), p)
	c.promotions.committed = all[max(len(all)-maxPromotions, 0):]
}
