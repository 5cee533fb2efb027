package broker

import "slices"

// minBacklog is the bytes of records in an answer from which on it pays to prepare the next one.
const minBacklog = 512 << 10

// Prepared has the batches that a client will probably fetch next. A client with a backlog sends its next fetch only when it has
// decoded the last answer, and the server can read in that time. It belongs to the goroutine of the connection.
type Prepared struct {
	fetch *Fetch
	of    map[uint32]*Fetched // by the number of the partition
}

// Following returns the next fetch, or nil if the client has no large backlog. Partitions without records in the answer
// come first. The caller must call Read, and then pass the result to [Fetch.Use] or release it.
func (f *Fetch) Following() *Prepared {
	if f.records < minBacklog || !slices.ContainsFunc(f.Answer, hasBacklog) {
		return nil
	}
	next := f.caller.NewFetch(len(f.Answer), FetchOptions{MaxBytes: f.options.MaxBytes, AllPartitions: true, Uncommitted: f.options.Uncommitted})
	for _, served := range []bool{false, true} {
		for _, p := range f.Answer {
			if hasBacklog(p) && served == (p.Bytes > 0) {
				next.Partitions = append(next.Partitions, FetchPartition{Ref: p.Ref, Offset: p.Next, MaxBytes: p.MaxBytes})
			}
		}
	}
	return &Prepared{fetch: next}
}

func hasBacklog(p Fetched) bool { return p.Err == nil && !p.Diverged && p.Next < p.Until }

// Read reads the batches, if the server can spare the memory.
func (a *Prepared) Read() {
	f := a.fetch
	memory := len(f.Partitions) * (waitingMemory + answeredMemory)
	if !f.caller.Meter.Account.TryTakeSpare(int64(memory)) {
		return
	}
	f.next = f.next[:len(f.Partitions)]
	f.read()
	f.paid, f.memory = f.paid+memory, f.memory+memory
	if f.paid < f.memory {
		f.dropResult()
		return
	}
	a.of = make(map[uint32]*Fetched, len(f.Answer))
	for i := range f.Answer {
		if p := &f.Answer[i]; p.Bytes > 0 {
			a.of[p.Ref.number] = p
		}
	}
}

// Release releases the batches and their memory. It does nothing if a is nil.
func (a *Prepared) Release() {
	if a != nil {
		a.fetch.Release()
	}
}

// Use lets Read take batches from a, which may be nil, instead of the log. It still checks rights, epochs and bounds. The fetch releases a.
func (f *Fetch) Use(a *Prepared) { f.prepared = a }

// takePrepared gives a partition without batches the prepared ones, if they begin at its offset and fit.
func (f *Fetch) takePrepared(p *Fetched) bool {
	if f.prepared == nil || f.prepared.fetch.options.Uncommitted != f.options.Uncommitted {
		return false
	}
	q := f.prepared.of[p.Ref.number]
	if q == nil || q.Offset != p.Offset || q.Bytes > f.room(p).Bytes {
		return false
	}
	p.Batches, p.Next, p.records = slices.Clip(q.Batches), q.Next, q.records
	f.count(p, q.Bytes)
	return true
}
