package sim

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// This file imports topics, and compares the committed batches with their source. See docs/internals/import.md.

// hasImports reports whether the run imports topics from a simulated external system.
func (w *world) hasImports() bool { return w.plan.imports }

const (
	// importedPrefix begins the names of imported topics and records.
	importedPrefix = "imported-"
	// ancient is the age of the oldest imported records. It exceeds every retention.ms that the simulator sets.
	ancient = time.Hour
)

// sourceBatch is a batch of the system from which a topic is imported.
type sourceBatch struct {
	offset, end uint64
	body        []byte
}

// importSource holds the batches of a topic in the external system from which it is imported, by partition. It never
// changes, and survives the loss of the cluster.
type importSource [][]sourceBatch

// from returns the batches of partition i whose base offset is at least the given offset.
func (s importSource) from(i int, offset uint64) []sourceBatch {
	if i >= len(s) { // a client has added the partition
		return nil
	}
	if at := slices.IndexFunc(s[i], func(b sourceBatch) bool { return b.offset >= offset }); at >= 0 {
		return s[i][at:]
	}
	return nil
}

// drawBatches generates one partition to import: random batches with offset gaps, as compaction leaves them. The unique
// names of the records begin with prefix.
func (w *world) drawBatches(prefix string) (batches []sourceBatch) {
	rng := w.random("imported records")
	count := 1 + rng.IntN(40)
	oldBatches := rng.IntN(30) // this many batches at the beginning are older than any retention
	hasTimestamps := rng.IntN(6) > 0
	for end := uint64(0); len(batches) < count; {
		offset := end + pick(rng, 0, 0, 0, 0, 0, 1, 2, rng.Uint64N(100))
		if rng.IntN(30) == 0 || end == 0 && rng.IntN(3) == 0 {
			// Test gaps that do not fit into 32 bits.
			offset += 1e12
		}
		records := make([]batch.Record, 1+rng.IntN(5))
		keep := []bool{}
		for i := range records {
			age := pick(rng, ancient, rng.between(0, 20*time.Second), -rng.between(0, 20*time.Second))
			if len(batches) < oldBatches {
				age = ancient
			}
			records[i] = w.drawRecord(fmt.Sprint(prefix, offset+uint64(i)), age, hasTimestamps)
			keep = append(keep, rng.IntN(4) > 0)
		}
		// Drop about a quarter of the records, as compaction would.
		body, err := batch.Retain(nil, batch.Append(nil, records, 1), keep)
		if err != nil {
			w.failRun("%v", err)
		}
		end = offset + uint64(len(records))
		if batch.IsEmpty(body) {
			body, end = batch.Empty(), offset+1
		}
		batches = append(batches, sourceBatch{offset, end, body})
	}
	return batches
}

// drawRecord generates a random record to import, with its unique name in a header, and registers it as sent now. The
// record has a timestamp of the given age if hasTimestamp is set, and otherwise none (-1).
func (w *world) drawRecord(name string, age time.Duration, hasTimestamp bool) batch.Record {
	rng := w.random("imported records")
	r := batch.Record{
		Timestamp: -1,
		Key:       fmt.Appendf(nil, "key %d", rng.IntN(30)),
		Headers:   []batch.RecordHeader{{Key: []byte("name"), Value: []byte(name)}},
	}
	if hasTimestamp {
		r.Timestamp = wallTime(w.now - age).UnixMilli()
	}
	if rng.IntN(5) > 0 { // otherwise it is a tombstone
		r.Value = make([]byte, pick(rng, 1, 1, 1, rng.IntN(3000)))
	}
	w.sentAt[name] = w.now
	return r
}

// importer is a client that copies topics from a simulated external system, keeping their offsets. Like the real
// importer, it has no state: it asks a node where to continue.
type importer struct{ *client }

// startImporters starts one or two clients that copy topics from a simulated external system, if the run has imports.
func (w *world) startImporters() {
	if !w.hasImports() {
		return
	}
	rng := w.random("importers")
	for range 1 + rng.IntN(2) {
		m := importer{&client{world: w, rng: rng, id: len(w.clients)}}
		m.afterRequest = func() { w.after(rng.between(0, 300*time.Millisecond), m.step) }
		w.clients = append(w.clients, m.client)
		w.after(rng.between(0, time.Second), m.step)
	}
}

// step looks up the unfinished imports on a node, whose metadata may be stale, and continues one or begins a new one.
func (m importer) step() {
	m.waiting = !m.stopClients && !m.clusterLost
	if !m.waiting {
		return
	}
	n := m.node()
	if n.core == nil {
		m.target++
		m.done()
		return
	}
	topics := slices.DeleteFunc(listTopics(n.core.Catalog()), func(t catalog.Topic) bool {
		_, importing := n.core.Catalog().ImportSource(t.Name)
		return !importing
	})
	if len(topics) == 0 && m.rng.IntN(4) == 0 || m.rng.IntN(40) == 0 {
		m.begin()
		return
	}
	if len(topics) == 0 {
		// There is nothing to import, so check the records of an earlier import instead.
		n.readImported()
		m.done()
		return
	}
	m.send(m.nextRequests(n.core.Catalog(), pick(m.rng, topics...)))
}

// begin generates the data for a new import, and creates its destination topic with random settings.
func (m importer) begin() {
	name := fmt.Sprint(importedPrefix, len(m.importSources))
	s := make(importSource, 1+m.rng.IntN(3))
	for i := range s {
		s[i] = m.drawBatches(fmt.Sprintf("%s/%d/", name, i))
	}
	m.importSources[name] = s
	settings := m.someSettings()
	// No run lasts 10 minutes, so records can then expire only because of their original timestamps.
	if m.rng.IntN(2) == 0 {
		settings = []catalog.SettingValue{{Setting: catalog.RetentionMillis, Value: "600000"}}
	}
	if m.rng.IntN(4) == 0 {
		settings = []catalog.SettingValue{
			{Setting: catalog.CleanupPolicy, Value: "compact"},
			{Setting: catalog.DeleteRetentionMillis, Value: pick(m.rng, "0", "0", "5000")},
		}
	}
	if m.hasTiering() && m.rng.IntN(2) == 0 {
		settings = []catalog.SettingValue{
			{Setting: catalog.RemoteStorage, Value: "true"},
			{Setting: catalog.LocalRetentionMillis, Value: pick(m.rng, "0", "10000")},
			{Setting: catalog.RetentionMillis, Value: pick(m.rng, "-1", "20000", "600000")},
		}
	}
	change := catalog.Change{
		Op:         catalog.Create,
		Name:       name,
		Partitions: uint32(len(s)),
		Settings:   settings,
		Import:     true,
		Source:     name,
	}
	a := core.NewChanges(change)
	m.submit(a, func() { m.checkTopicChange(change, a.ChangeErrors[0]) })
}

// nextRequests chooses the requests that the importer pipelines next for topic t. Usually these are one or two appends.
// Sometimes it adds a request that finishes the import or deletes the topic. One time in twelve, it only advances a log
// start offset.
func (m importer) nextRequests(metadata *catalog.Reader, t catalog.Topic) (requests []*core.Append) {
	ends := make([]uint64, len(t.Partitions))
	for i, number := range t.Partitions {
		// The error can be ignored, because the leader refuses an append with a wrong end offset.
		u, _ := metadata.Usage(number)
		ends[i] = u.End
	}
	i := m.rng.IntN(len(ends))
	if m.rng.IntN(12) == 0 {
		p := m.modelOf(t.Partitions[i])
		offset := min(p.someOffset(m.rng.IntN(len(p.records)/2+1)), ends[i])
		p.trimOffset = max(p.trimOffset, offset)
		start := catalog.Start{Partition: p.number, Offset: offset}
		return []*core.Append{core.NewControl(catalog.AdvanceLogStarts(0, start))}
	}
	for range 1 + m.rng.IntN(2) {
		if a := m.nextAppend(t, ends); len(a.Batches) > 0 {
			requests = append(requests, a)
		}
	}
	if len(requests) > 0 && m.rng.IntN(12) > 0 {
		return requests
	}
	// Alter with Import finishes the import.
	change := catalog.Change{Op: catalog.Alter, Name: t.Name, Import: true}
	if m.rng.IntN(6) == 0 {
		change.Op = catalog.Delete
		m.noteDeleteRequest(t)
	}
	return slices.Insert(requests, m.rng.IntN(len(requests)+1), core.NewChanges(change))
}

// nextAppend returns an append with the next few batches to import into t. ends has the end offset of each partition,
// and is advanced past these batches.
func (m importer) nextAppend(t catalog.Topic, ends []uint64) *core.Append {
	var batches []core.Batch
	var bodies [][]byte
	for range 1 + m.rng.IntN(4) {
		i := m.rng.IntN(len(ends))
		if rest := m.importSources[t.Name].from(i, ends[i]); len(rest) > 0 {
			b := rest[0]
			batches = append(batches, core.Batch{
				Partition:      t.Partitions[i],
				Checksum:       batch.Checksum(b.body),
				Conditional:    true,
				ExpectedEnd:    ends[i],
				SkippedOffsets: b.offset - ends[i],
			})
			bodies = append(bodies, b.body)
			ends[i] = b.end
		}
	}
	a := core.NewAppend(batches, bodies...)
	a.Imported = true
	return &a
}

// send pipelines the importer's requests to its node. When all have completed, it checks their results and schedules
// the importer's next step.
func (m importer) send(requests []*core.Append) {
	// ask simulates the network. The callback runs at the node, and the function that it passes to respond runs back at
	// the importer. m.done schedules the next step, also after a timeout.
	m.ask(func(n *node, respond func(func())) {
		pending := len(requests)
		for _, a := range requests {
			n.append(a, func(*core.Append) {
				pending--
				if pending == 0 {
					m.checkOutcomes(n, requests)
					respond(func() {
						if a.Err != nil {
							m.followLeader(a)
						}
						m.done()
					})
				}
			})
		}
	}, m.done)
}

// checkOutcomes checks the results of pipelined import requests. None may be invalid, an append must not fail its
// offset check if the previous one succeeded, and each accepted batch must be at its original offset.
func (m importer) checkOutcomes(n *node, requests []*core.Append) {
	var before *core.Append // an earlier append that has succeeded
	for _, a := range requests {
		m.tracef("importer %d: %d batches: %v %v", m.id, len(a.Batches), a.Err, a.ChangeErrors)
		if errors.Is(a.Err, core.ErrInvalidAppend) || errors.Is(a.Err, batch.ErrMalformed) {
			m.failRun("importer %d: %v", m.id, a.Err)
		}
		for _, b := range a.Batches {
			follows := before != nil && slices.ContainsFunc(before.Batches, func(o core.Batch) bool {
				return o.Partition == b.Partition
			})
			if follows && errors.Is(b.Err, storage.ErrNotAtEnd) {
				m.failRun("importer %d: %v, but the append before it has succeeded", m.id, b.Err)
			}
			if a.Err != nil || !n.modelIsCurrent() {
				continue
			}
			// A batch's original offset is the end offset that it expects, plus the gap that it skips.
			r := m.modelOf(b.Partition).at(b.ExpectedEnd + b.SkippedOffsets)
			if r == nil || r.index != a.Index || b.BaseOffset != r.offset {
				m.failRun("importer %d got offset %d of partition %d in entry %d, but the log has %v",
					m.id, b.BaseOffset, b.Partition, a.Index, r)
			}
		}
		if a.Err == nil && len(a.Batches) > 0 {
			before = a
		}
	}
}

// updateImportStatus updates the import status of p, the model of partition i of topic t, from the committed metadata.
func (w *world) updateImportStatus(p *partition, t catalog.Topic, i int) {
	// name is "" for a topic that was not created by an import. It stays set after the import has finished.
	name, importing := w.catalog.Reader().ImportSource(t.Name)
	if p.importing && !importing {
		w.stats.FinishedImports++
	}
	if name != "" && !importing {
		p.importFinishedAt = cmp.Or(p.importFinishedAt, w.now)
	}
	p.imported = name != ""
	p.importing = importing
	p.leftToImport = w.importSources[name].from(i, p.end())
}

// checkNextBatch returns an error unless a newly committed batch is the one that partition p should get next. While p
// is being imported from an external system, that is the first batch left to import, which then counts as imported.
// Otherwise, it is any ordinary batch at p's end offset.
func (w *world) checkNextBatch(p *partition, offset uint64, body []byte, records []*record) error {
	// Only an import writes empty batches.
	imported := len(records) == 0 || strings.HasPrefix(records[0].name, importedPrefix)
	switch {
	case imported && !p.importing:
		return fmt.Errorf("partition %d gets an imported batch at offset %d, but is not importing", p.number, offset)
	case !p.importing && offset != p.end():
		return fmt.Errorf("partition %d ends at %d, and the next batch starts at %d", p.number, p.end(), offset)
	case !p.importing:
		return nil
	case len(p.leftToImport) == 0 || p.leftToImport[0].offset != offset || !bytes.Equal(p.leftToImport[0].body, body):
		return fmt.Errorf("the batch at offset %d of partition %d is not the next one of its source", offset, p.number)
	}
	p.leftToImport = p.leftToImport[1:]
	w.stats.ImportedBatches++
	return nil
}

// withHoles returns one element for each offset of the batch that row describes. An imported batch may have been
// compacted, so an offset without a record gets a placeholder, called a hole. If p is being imported, withHoles marks
// all elements as imported.
func (p *partition) withHoles(records []*record, row batch.Row) (all []*record) {
	for offset := row.Offset; offset < row.Offset+uint64(row.Count); offset++ {
		r := &record{partition: p, offset: offset, hole: true, timestamp: -1}
		if len(records) > 0 && records[0].offset == offset {
			r, records = records[0], records[1:]
		}
		r.imported = p.importing
		all = append(all, r)
	}
	return all
}

// readImported picks a random partition that was created by an import, reads it from this node, and compares the
// records with the simulator's model.
func (n *node) readImported() {
	imported := slices.DeleteFunc(slices.Clone(n.livePartitions), func(p *partition) bool { return !p.imported })
	if len(imported) == 0 || !n.modelIsCurrent() || n.corrupted || n.fault.powerOff {
		return
	}
	p := pick(n.random("reads of imports"), imported...)
	if u, err := n.core.Catalog().Usage(p.number); err == nil {
		err := n.checkVisible(p, u, u.Start)
		if err != nil && !errors.Is(err, catalog.ErrStillLoading) && !n.isTolerable(err) {
			n.failRun("node %d: read imported partition %d: %v", n.id, p.number, err)
		}
	}
}

// age returns the greatest age that retention may assume for r: the time since it was sent or, for an imported record,
// the age of its timestamp if that is greater.
func (w *world) age(r *record) time.Duration {
	age := w.now - w.sentAt[r.name]
	if r.imported && r.timestamp >= 0 {
		age = max(age, wallTime(w.now).Sub(time.UnixMilli(r.timestamp)))
	}
	return age
}

// checkImportsExpire checks that retention removes imported records with very old timestamps within a minute, provided
// that their import is finished. It is called after the cluster has recovered from all faults.
func (w *world) checkImportsExpire() {
	const timeout = time.Minute
	deadline := w.now + timeout
	for _, p := range slices.Clone(w.livePartitions) {
		for p.imported && !p.importing && !w.removalMayStall() && w.hasOverdueRecords(p) {
			if w.now > deadline {
				w.traceNodes()
				w.failRun("the ancient records of partition %d have not expired %v after the last fault",
					p.number, timeout)
			}
			w.runUntil(w.now + time.Second)
		}
	}
}

// hasOverdueRecords reports whether retention.ms should have advanced the log start offset of the imported partition p.
// Retention removes a whole tiered object or, without tiering, a whole batch at a time. So all records of the first
// such unit must be at least an hour old, which exceeds every retention in the simulator.
func (w *world) hasOverdueRecords(p *partition) bool {
	policy, start, _ := w.catalog.Reader().Policy(p.number)
	kept := slices.DeleteFunc(slices.Clone(p.between(start, p.end())), func(r *record) bool { return r.hole })
	if policy.RetentionMillis < 0 || len(kept) == 0 || w.mayBeRemoved(kept[0]) {
		return false
	}
	// The entry at the log start offset belongs to the first unit even if all its records are before that offset,
	// because their timestamps still decide when the batch expires.
	firstIndex := p.between(start, p.end())[0].index
	lastIndex := kept[0].index
	if objects := w.tieredObjectsOf(p); len(objects) > 0 {
		lastIndex = max(lastIndex, objects[0].Index)
	}
	return !slices.ContainsFunc(p.records, func(r *record) bool {
		inFirstUnit := firstIndex <= r.index && r.index <= lastIndex
		return inFirstUnit && !r.hole && w.age(r) < ancient
	})
}
