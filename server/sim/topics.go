package sim

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"sort"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/history"
	readpath "github.com/zue-log/zue/replication/partition"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// record is the simulator's model of a committed record.
type record struct {
	partition *partition
	offset    uint64
	name      string // unique
	key       string // empty if it is null
	tombstone bool
	control   bool
	imported  bool
	hole      bool            // an offset of an imported batch that has no record
	index     uint64          // of its entry
	bundle    *batch.BundleID // nil unless the log has a stub for its batch
	txn       *transaction    // nil if it is not transactional

	globalOffset, term uint64 // its offset in the whole log, and the Raft term of its entry
	timestamp          int64  // its timestamp
	batchBytes         int    // the length of its batch; 0 unless it is the first record there
}

// name returns the unique name by which the simulator identifies a record: its first header or, without headers, its
// value.
func name(rec *storage.Record) string {
	if len(rec.Headers) > 0 {
		return string(rec.Headers[0].Value)
	}
	return string(rec.Value)
}

// partition is the simulator's model of a partition: its committed records, and the reasons why some may have been
// removed.
type partition struct {
	number      uint32
	topic       string
	index       int32                // in its topic
	records     []*record            // the committed records and holes, without the gaps between imported batches
	offsets     map[string]uint64    // offset of each record, by name
	latestByKey map[string]uint64    // offset of the last record of each key, without open and aborted transactions
	operations  []*history.Operation // the clients' calls and their results, for the linearizability check

	bundled bundledBatches // shared by all partitions

	removalReasons

	imported         bool          // its topic was created by an import
	importing        bool          // that import is still running
	importFinishedAt time.Duration // 0: not yet
	leftToImport     []sourceBatch
}

// removalReasons records why committed records of a partition may legitimately be missing from a node's disk.
type removalReasons struct {
	compacted       bool          // its topic is compacted, or was
	deleteRetention time.Duration // shortest delete.retention.ms that its topic has had
	trimOffset      uint64        // clients have asked to remove the records before this offset
	// formerLogStart is the log start offset that the partition had reached before it was restored to an earlier point.
	formerLogStart  uint64
	tieredEnd       uint64 // the records before this offset have been moved to tiered storage
	deletionIndex   uint64 // index of the entry that has deleted its topic; 0: none
	deleteRequested bool   // a client has asked to delete its topic, perhaps before the partition was added
}

// end returns the offset after the last committed batch.
func (p *partition) end() uint64 { return endOf(p.records) }

// endOf returns the offset after the last of the records, or 0 if there are none.
func endOf(records []*record) uint64 {
	if len(records) == 0 {
		return 0
	}
	return records[len(records)-1].offset + 1
}

// between returns the partition's committed records with offsets in [offset, end).
func (p *partition) between(offset, end uint64) []*record {
	find := func(offset uint64) int {
		return sort.Search(len(p.records), func(i int) bool { return p.records[i].offset >= offset })
	}
	return p.records[find(min(offset, end)):find(end)]
}

// at returns the committed record at an offset, or nil.
func (p *partition) at(offset uint64) *record {
	if found := p.between(offset, offset+1); len(found) > 0 {
		return found[0]
	}
	return nil
}

// someOffset maps a random number i to an offset to read or trim at: that of the i-th record, or one in the gap before
// it. If there are not that many records, the result is at or after the end offset.
func (p *partition) someOffset(i int) uint64 {
	if i >= len(p.records) {
		return p.end() + uint64(i-len(p.records))
	}
	least := endOf(p.records[:i])
	// Imported partitions can have a gap before a record. For odd i, choose the middle of that gap.
	return least + (p.records[i].offset-least)/uint64(1+i%2)
}

// topics is the simulator's model of the committed topics. Unlike a node's metadata, its catalog is built by applying
// each committed entry once, without restarts, truncations or checkpoints.
type topics struct {
	catalog         *catalog.Catalog
	partitions      []*partition     // all partitions that ever existed, by number
	livePartitions  []*partition     // the partitions that exist now
	topicsCreated   int              // number of topics that clients have tried to create
	deleteRequested map[string]bool  // topics that a client has asked to delete
	snapshots       []topicsSnapshot // a snapshot after each metadata entry, to check restores; only with a bucket
	bundled         bundledBatches
	recordedObjects []recordedObject // the tiered objects that committed entries have registered
}

// newTopics returns the simulator's model of a new cluster's topics, with a partition limit that no run reaches.
func newTopics() topics {
	return topics{
		catalog: catalog.New(200_000, catalog.DefaultPolicy), deleteRequested: map[string]bool{},
		bundled: bundledBatches{},
	}
}

// modelOf returns the model of the partition with the given cluster-wide number, and creates it if necessary.
func (t *topics) modelOf(number uint32) *partition {
	for len(t.partitions) <= int(number) {
		t.partitions = append(t.partitions, &partition{
			number:         uint32(len(t.partitions)),
			bundled:        t.bundled,
			offsets:        map[string]uint64{},
			latestByKey:    map[string]uint64{},
			removalReasons: removalReasons{deleteRetention: math.MaxInt64},
		})
	}
	return t.partitions[number]
}

// listTopics returns all topics in the metadata c. No run reaches the limit of a million.
func listTopics(c *catalog.Reader) (topics []catalog.Topic) { return c.List("", 1_000_000) }

// addEntry applies the next committed entry to the model. It returns an error if the entry contradicts the earlier
// ones.
func (w *world) addEntry(e *storage.Entry) error {
	if e.Index > 1 && w.catalog.NextIndex() == 1 {
		w.catalog.Reset(storage.Position{Index: e.Index - 1}) // entry 1 stands for the initial membership
	}
	if e.Kind == storage.KindControl {
		// A metadata entry may advance log start offsets. Capture them now, and compare after the entry is applied.
		defer w.checkExpiry(w.retentionStates())
	}
	if err := w.catalog.Add(e, e.Offset); err != nil {
		return err
	}
	w.catalog.Commit(e.Index)
	if b := w.bucket; b != nil && b.termBegan[e.Term] == 0 {
		b.termBegan[e.Term] = w.now
	}
	if e.Kind != storage.KindControl {
		return w.addRecords(e)
	}
	w.updatePartitions(e.Index)
	w.snapshotTopics(e.Index)
	w.updateTieredObjects(e)
	return nil
}

// updatePartitions brings the model's partitions up to date after the metadata entry at index, which may have created,
// changed or deleted topics.
func (w *world) updatePartitions(index uint64) {
	for _, p := range w.livePartitions {
		if _, _, exists := w.catalog.Reader().Policy(p.number); !exists {
			p.deletionIndex = index
		}
	}
	w.livePartitions = w.livePartitions[:0]
	for _, t := range listTopics(w.catalog.Reader()) {
		for i, number := range t.Partitions {
			p := w.modelOf(number)
			p.topic, p.index = t.Name, int32(i)
			w.updateImportStatus(p, t, i)
			p.deleteRequested = w.deleteRequested[t.Name]
			policy, _, _ := w.catalog.Reader().Policy(number)
			// Keep the most aggressive compaction settings that the partition has ever had.
			p.compacted = p.compacted || policy.Compact
			p.deleteRetention = min(p.deleteRetention, time.Duration(policy.DeleteRetentionMillis)*time.Millisecond)
			w.livePartitions = append(w.livePartitions, p)
		}
	}
}

// addRecords adds each record of the committed entry e to the model of its partition, and to that of the whole log. It
// returns an error if a record is a duplicate or has the wrong offset.
func (w *world) addRecords(e *storage.Entry) error {
	global := e.Offset
	for row, body := range e.Batches() {
		p := w.modelOf(row.Partition)
		bundle := w.checkStub(e, body)
		records, err := p.decode(body, row.Offset)
		if err != nil {
			return err
		}
		if err := w.checkNextBatch(p, row.Offset, body, records); err != nil {
			return err
		}
		// Add placeholders for offsets without a record, which imported batches can have.
		all := p.withHoles(records, row)
		all[0].batchBytes = len(body)
		for _, r := range all {
			if at, ok := p.offsets[r.name]; ok && !r.hole {
				return fmt.Errorf("%s is at offset %d and at offset %d of partition %d", r.name, at, r.offset, p.number)
			}
			r.index = e.Index
			r.term = e.Term
			r.bundle = bundle
			r.globalOffset = global
			r.control = batch.Control(body)
			p.records = append(p.records, r)
			p.offsets[r.name] = r.offset
			if uint64(len(w.records)) != global {
				return fmt.Errorf("global offset %d follows %d records", global, len(w.records))
			}
			w.records = append(w.records, r)
			w.stats.Records++
			global++
		}
		if err := w.addBatch(records, body); err != nil {
			return err
		}
	}
	added := w.records[len(w.records)-int(global-e.Offset):]
	if w.hasShareGroups() {
		w.addJobs(added)
	}
	if w.plan.schedules {
		checkFirings(w, added)
	}
	return nil
}

// addBatch applies a committed batch to the model of transactions, and updates the latest offset of each key. It checks
// that the transaction markers in a control batch are those that the coordinator decided on.
func (w *world) addBatch(records []*record, body []byte) error {
	if batch.Transactional(body) {
		h, err := batch.ParseHeader(body)
		w.addTransactional(txn.Producer{ID: h.ProducerID, Epoch: h.ProducerEpoch}, records)
		return err
	}
	for _, r := range records {
		r.partition.latestByKey[r.key] = r.offset
	}
	if !batch.Control(body) {
		return nil
	}
	// A control batch has the coordinator's own records. w.txnDecisions maps each to the decision, such as a commit,
	// that caused it. A decision can have several consecutive records, so apply it only at the first.
	var decided []catalog.Marker
	var last *txnDecision
	for _, r := range records { // the node gathers several changes into one batch
		if d := w.txnDecisions[r.name]; d != nil && d != last {
			w.addTxnDecision(r, d)
			decided = append(decided, d.markers...)
			last = d
		}
	}
	markers, err := catalog.Markers(body)
	if err == nil && !slices.Equal(markers, decided) {
		return fmt.Errorf("a batch has the markers %v, but the requests have caused %v", markers, decided)
	}
	return err
}

// decode returns the records of a batch that begins at this offset of the partition.
func (p *partition) decode(body []byte, offset uint64) (records []*record, err error) {
	r, err := batch.Open(p.bundled.resolve(body), offset, storage.MaxDecompressedBytes)
	for more := err == nil; more; {
		var rec storage.Record
		if more, err = r.Next(&rec); more {
			records = append(records, &record{
				partition: p,
				offset:    rec.Offset,
				name:      name(&rec),
				key:       string(rec.Key),
				tombstone: rec.Value == nil,
				timestamp: rec.Timestamp,
			})
		}
	}
	return records, err
}

// somePartition returns a random partition for a client's request. It favours partition number 0, the default topic's,
// which always exists. Occasionally it returns a partition of a deleted topic.
func (c *client) somePartition() *partition {
	if len(c.livePartitions) == 0 || c.rng.IntN(3) == 0 {
		return c.modelOf(0)
	}
	from := c.livePartitions
	if c.hasDirectTopics() && c.rng.IntN(2) == 0 {
		if direct := c.world.catalog.Reader().Objects().DirectTopics().Topics; len(direct) > 0 {
			return c.modelOf(pick(c.rng, pick(c.rng, direct...).Partitions...))
		}
	}
	if c.rng.IntN(50) == 0 {
		from = c.partitions
	}
	p := from[c.rng.IntN(len(from))]
	if p.topic == offsetsTopic || p.topic == fixedTopic || isTimed(p.topic) {
		return c.modelOf(0) // these topics belong to other workloads
	}
	return p
}

// someWritable returns a random partition to produce to. It avoids partitions that are being imported, because the
// broker refuses ordinary batches for them.
func (c *client) someWritable() *partition {
	p := c.somePartition()
	// A partition that vanished in a restore is avoided too, because an imported topic may reuse its number.
	lost := p.deletionIndex == 0 && !slices.Contains(c.livePartitions, p)
	if p.importing || lost && c.hasImports() {
		return c.modelOf(0)
	}
	return p
}

// someSettings returns random retention and compaction settings for a topic.
func (c *client) someSettings() (settings []catalog.SettingValue) {
	for _, s := range []struct {
		setting catalog.Setting
		values  []string // "" removes the setting
	}{
		{catalog.RetentionMillis, []string{"-1", "15000", "20000", ""}},
		{catalog.RetentionBytes, []string{"-1", "-1", "3000", ""}},
		{catalog.CleanupPolicy, []string{"delete", "compact", "compact", "compact,delete", ""}},
		{catalog.DeleteRetentionMillis, []string{"0", "1000", "5000"}},
		{catalog.MinCompactionLagMillis, []string{"0", "0", "3000"}},
		{catalog.MaxCompactionLagMillis, []string{"3000", "8000", "", ""}},
		{catalog.SegmentMillis, []string{"100", "8000", "", ""}},
	} {
		if c.rng.IntN(3) == 0 {
			v := catalog.SettingValue{Setting: s.setting, Value: s.values[c.rng.IntN(len(s.values))]}
			if v.Value == "" {
				v.Op = catalog.Unset
			}
			settings = append(settings, v)
		}
	}
	return settings
}

// trim asks the cluster to delete the records before a random offset of a random partition, like Kafka's DeleteRecords.
// On success, it checks that the log start offset has advanced.
func (c *client) trim() {
	p := c.somePartition()
	// The 2 extra choices are offsets at or beyond the partition's end.
	offset := p.someOffset(c.rng.IntN(len(p.records) + 2))
	p.trimOffset = max(p.trimOffset, offset)
	start := catalog.Start{Partition: p.number, Offset: offset, GlobalEnd: catalog.UnknownGlobalEnd}
	a := core.NewControl(catalog.AdvanceLogStarts(0, start))
	c.submit(a, func() {
		u, err := c.world.catalog.Reader().Usage(p.number)
		inModel := a.Index <= c.lastCommitted // otherwise, the entry is damaged on the node that responded
		if err == nil && u.Start < offset && inModel {
			c.failRun("client %d has removed the records before offset %d of partition %d, which starts at %d",
				c.id, offset, p.number, u.Start)
		}
	})
}

// changeTopics sends a random request that creates or deletes a topic, alters its settings, or adds a partition. It
// leaves alone the topics on which other workloads depend.
func (c *client) changeTopics() {
	change := catalog.Change{Op: catalog.Create, Partitions: uint32(1 + c.rng.IntN(3)), Settings: c.someSettings()}
	existing := slices.DeleteFunc(listTopics(c.world.catalog.Reader()), func(t catalog.Topic) bool {
		return t.Name == offsetsTopic || t.Name == tableTopic || t.Name == outputTopic || t.Name == fixedTopic ||
			isTimed(t.Name)
	})
	var topic catalog.Topic
	if len(existing) > 0 {
		topic = existing[c.rng.IntN(len(existing))]
	}
	switch k := c.rng.IntN(6); {
	case k > 3 && topic.Name != "":
		change = catalog.Change{Op: catalog.Alter, Name: topic.Name, Settings: c.someSettings()}
	case k == 0 && topic.Name != "" && topic.Name != catalog.Default:
		change = catalog.Change{Op: catalog.Delete, Name: topic.Name}
		c.noteDeleteRequest(topic)
	case k == 1 && topic.Name != "":
		change = catalog.Change{Op: catalog.Grow, Name: topic.Name, Partitions: uint32(len(topic.Partitions) + 1)}
	default:
		c.topicsCreated++
		change.Name = fmt.Sprintf("topic-%d", c.topicsCreated)
	}
	if c.world.catalog.Reader().Level() >= catalog.SafeDefaultsLevel {
		change.ReplicationFactor = uint16(c.stats.TopicChanges % 3) // 0 leaves it unchanged
	}
	a := core.NewChanges(change)
	c.submit(a, func() { c.checkTopicChange(change, a.ChangeErrors[0]) })
}

// noteDeleteRequest records that a client is about to request the topic's deletion. From then on, the checks accept
// "unknown partition" errors for it.
func (c *client) noteDeleteRequest(topic catalog.Topic) {
	c.deleteRequested[topic.Name] = true
	for _, number := range topic.Partitions {
		c.modelOf(number).deleteRequested = true
	}
}

// checkTopicChange checks err, the result of a request to create, alter or delete a topic.
func (c *client) checkTopicChange(change catalog.Change, err error) {
	c.tracef("client %d: %v: %v", c.id, change, err)
	c.stats.TopicChanges++
	_, exists := c.world.catalog.Reader().Lookup(change.Name)
	switch {
	case change.Op == catalog.Create && err != nil:
		c.failRun("client %d: create %s: %v", c.id, change.Name, err) // no other client uses this name
	case change.Op == catalog.Delete && err == nil && exists:
		c.failRun("client %d has deleted %s, which still exists", c.id, change.Name)
	case errors.Is(err, catalog.ErrSetting) && c.hasTiering(): // it contradicts the topic's tiering
	case err != nil && !errors.Is(err, catalog.ErrUnknown) && !errors.Is(err, catalog.ErrInvalid):
		c.failRun("client %d: %v: %v", c.id, change, err)
	}
}

// retentionState is a partition's log start offset and its retention settings at one moment.
type retentionState struct {
	start  uint64
	policy catalog.Policy
}

// retentionStates returns the current log start offset and settings of each existing partition.
func (w *world) retentionStates() map[*partition]retentionState {
	states := map[*partition]retentionState{}
	for _, p := range w.livePartitions {
		policy, start, _ := w.catalog.Reader().Policy(p.number)
		states[p] = retentionState{start, policy}
	}
	return states
}

// clockTolerance is how much too early the checks allow a record to expire. The leader estimates the time from the
// clock readings that the other nodes last reported, and these can be stale, for example after a pause.
const clockTolerance = 12 * time.Second

// checkExpiry runs after a metadata entry is committed. It checks that log start offsets have advanced only past
// records that were due for removal, or that a client asked to delete. oldStates has the offsets and settings before
// the entry.
func (w *world) checkExpiry(oldStates map[*partition]retentionState) {
	for p, old := range oldStates {
		_, start, exists := w.catalog.Reader().Policy(p.number)
		if !exists {
			continue
		}
		for _, r := range p.between(old.start, start) {
			w.stats.Expired++
			if !w.mayExpire(r, old.policy, start) {
				w.failRun("%.20q at offset %d of partition %d has expired after %v, but the policy is %+v",
					r.name, r.offset, p.number, w.age(r), old.policy)
			}
		}
	}
}

// mayExpire reports whether the log start offset was allowed to pass the record r when it advanced to newStart.
func (w *world) mayExpire(r *record, policy catalog.Policy, newStart uint64) bool {
	p := r.partition
	switch {
	case r.offset < p.trimOffset:
		return true // a client has asked to delete the record
	case r.offset < p.tieredEnd && policy.DropsObjects():
		return true // turning tiered storage off may delete the tiered records
	case r.hole:
		return true // the offset has no record
	case policy.Importing:
		return false // retention must wait until the import has finished
	case r.imported && w.mayBeCompacted(r):
		return true // the record may be gone, and then retention has no timestamp to go by
	}
	maxAge := time.Duration(policy.RetentionMillis) * time.Millisecond
	tooOld := maxAge >= 0 && w.age(r) >= maxAge-clockTolerance
	// The simulator knows the size only of a tiered partition that the cleaner has not touched. For any other, it
	// assumes that retention.bytes, if set, explains the removal.
	sizeUnknown := p.tieredEnd == 0 || r.aborted() || p.compacted
	tooLarge := policy.RetentionBytes >= 0 && (sizeUnknown || p.keepsBytes(newStart, policy.RetentionBytes))
	return tooOld || tooLarge
}

// mayBeRemoved reports whether a committed record may legitimately be missing from a node: its topic is deleted, it is
// before the log start offset, it is aborted, or compaction may have removed it. A hole, the placeholder for an unused
// offset, is always missing.
func (w *world) mayBeRemoved(r *record) bool {
	p := r.partition
	// Use the simulator's own metadata. A node that has copied another's log may not know yet that the record has
	// expired.
	_, start, exists := w.catalog.Reader().Policy(p.number)
	if !exists || r.offset < max(start, p.formerLogStart) || r.aborted() || r.hole {
		return true
	}
	return w.mayBeCompacted(r)
}

// mayBeCompacted reports whether compaction may have removed a record.
func (w *world) mayBeCompacted(r *record) bool {
	p := r.partition
	expiredTombstone := r.tombstone && w.mayHaveAgedOut(r)
	return p.compacted && r.key != "" && (expiredTombstone || p.latestByKey[r.key] > r.offset)
}

// mayHaveAgedOut reports whether the tombstone r may be older than delete.retention.ms, allowing for clock errors. Its
// age counts from when it was sent, when its transaction committed, or when its import finished.
func (w *world) mayHaveAgedOut(r *record) bool {
	if p := r.partition; r.imported {
		return p.importFinishedAt > 0 && w.now-p.importFinishedAt > p.deleteRetention-w.clockTolerance()
	}
	if r.txn == nil {
		return w.now-w.sentAt[r.name] > r.partition.deleteRetention-clockTolerance
	}
	return r.txn.endIndex > 0 && w.now-r.txn.endedAt > r.partition.deleteRetention-w.clockTolerance()
}

// clockTolerance returns how far off the leader's estimate of the time may be in this run. The estimate uses other
// nodes' reports, so it is precise unless a cluster has pauses, late messages or wrong clocks.
func (w *world) clockTolerance() time.Duration {
	if p := &w.plan; p.nodes == 1 || p.pauses == 0 && p.late == 0 && p.wrongClocks == 0 {
		return 200 * time.Millisecond
	}
	return clockTolerance
}

// reader returns a reader of the node's partitions, including their tiered records.
func (n *node) reader() readpath.Reader {
	return readpath.Reader{Log: n.log, Catalog: n.core.Catalog(), Cache: n.cache}
}

// readPartition performs one read of about maxBytes from p on this node. offset must be between u.Start and u.End. next
// is the offset at which to continue.
func (n *node) readPartition(
	p *partition, u catalog.Usage, offset uint64, maxBytes int,
) (found []*record, next uint64, err error) {
	batches, next, lease, err := n.reader().Visible(nil, p.number, offset, u.End, storage.Limit{Bytes: maxBytes})
	defer lease.Release()
	if err != nil || len(batches) == 0 {
		return nil, next, err
	}
	return p.decodeFrom(batches, offset)
}

// decodeFrom decodes the batches that a read has returned, and drops the records before the given offset. next is the
// offset after the last batch. Overlapping batches are an error.
func (p *partition) decodeFrom(
	batches []storage.PartitionBatch, offset uint64,
) (found []*record, next uint64, err error) {
	next = offset
	for _, b := range batches {
		if b.Offset < next && b.Offset >= offset {
			return nil, 0, fmt.Errorf("a batch of partition %d starts at %d, not at %d or later",
				p.number, b.Offset, next)
		}
		records, err := p.decode(b.Body, b.Offset)
		if err != nil {
			return nil, 0, err
		}
		found = append(found, slices.DeleteFunc(records, func(r *record) bool { return r.offset < offset })...)
		next = readpath.OffsetAfter(&b)
	}
	return found, next, nil
}

// checkRead compares the records that a read of p has returned for the offsets [offset, next) with the simulator's
// model. Each must match, and a record may be missing only if it can legitimately have been removed.
func (n *node) checkRead(p *partition, offset, next uint64, found []*record) {
	for _, r := range p.between(offset, next) {
		offset := r.offset
		switch {
		case len(found) > 0 && found[0].offset == offset:
			if found[0].name != r.name {
				n.failRun("node %d has %q at offset %d of partition %d, not %q",
					n.id, found[0].name, offset, p.number, r.name)
			}
			found = found[1:]
		case n.mayBeRemoved(r):
			n.stats.Missing++
		default:
			n.failRun("node %d is missing %v", n.id, r)
		}
	}
	if len(found) > 0 && found[0].offset < p.end() {
		n.failRun("node %d has %v, which is in a gap", n.id, found[0])
	}
}

// checkTopics compares the node's topics, and all records in them, with the model.
func (n *node) checkTopics() {
	topics := n.core.Catalog()
	got, want := listTopics(topics), listTopics(n.world.catalog.Reader())
	same := func(a, b catalog.Topic) bool { return a.Name == b.Name && slices.Equal(a.Partitions, b.Partitions) }
	if !topics.FullyLoaded() || !slices.EqualFunc(got, want, same) {
		n.failRun("node %d has the topics %v, not %v", n.id, got, want)
	}
	n.checkObjects()
	for _, p := range n.livePartitions {
		got, err := topics.Usage(p.number)
		want, _ := n.world.catalog.Reader().Usage(p.number)
		if len(n.nodes) == 1 && n.stats.BitFlips > 0 {
			got.Bytes = want.Bytes // the node does not know the length of a damaged entry
		}
		if err != nil || got != want {
			n.failRun("node %d has %+v in partition %d, not %+v: %v", n.id, got, p.number, want, err)
		}
		n.checkPartition(p, got)
	}
	if n.hasTransactions() {
		n.checkCommitted()
	}
}

// checkPartition reads all of p from the node, and compares it with the simulator's model. It also checks what
// compaction must preserve: a consumer ends up with the latest value of each key, and with no value for a deleted key.
func (n *node) checkPartition(p *partition, u catalog.Usage) {
	records, ok := n.checkRecords(p, u)
	if !ok {
		return
	}
	last := latestValues(records)
	for key, offset := range p.latestByKey {
		want := p.at(offset)
		if offset < max(u.Start, p.formerLogStart) || key == "" {
			continue
		}
		if got := last[key]; want.tombstone && got != "" || !want.tombstone && got != want.name {
			n.failRun("a reader of partition %d on node %d gets %q for key %s, not %q (tombstone: %t)",
				p.number, n.id, got, key, want.name, want.tombstone)
		}
	}
}

// latestValues returns the unique name of each key's last record, leaving out deleted keys. Like partition.latestByKey,
// it counts the records of a transaction only once that has committed.
func latestValues(records []*record) map[string]string {
	last := map[string]string{}
	for _, r := range records {
		if r.aborted() || r.openAt(math.MaxUint64) {
			continue
		}
		last[r.key] = r.name
		if r.tombstone {
			delete(last, r.key)
		}
	}
	return last
}

// checkRecords reads p from u.Start to u.End, and compares the records with the simulator's model. It returns the
// model's records for those that the node has. ok is false if an injected fault prevented the read.
func (n *node) checkRecords(p *partition, u catalog.Usage) (records []*record, ok bool) {
	for offset := u.Start; offset < u.End; {
		found, next, err := n.readPartition(p, u, offset, 1<<20)
		if err != nil && (n.corrupted || n.isTolerable(err)) {
			return nil, false
		}
		if err != nil {
			n.failRun("node %d: read offset %d of partition %d: %v", n.id, offset, p.number, err)
		}
		n.checkRead(p, offset, next, found)
		for _, r := range found {
			if r.offset >= p.end() {
				n.failRun("node %d serves %v, which is not committed", n.id, r)
			}
			records = append(records, p.at(r.offset))
		}
		offset = next
	}
	return records, true
}

// checkCompacted checks the records of all compacted partitions.
func (n *node) checkCompacted() {
	if !n.modelIsCurrent() {
		return
	}
	for _, p := range n.livePartitions {
		if u, err := n.core.Catalog().Usage(p.number); err == nil && p.compacted {
			n.checkRecords(p, u)
		}
	}
}
