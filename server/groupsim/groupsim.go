// Package groupsim plugs the server's machine of groups and transactions into the simulator.
package groupsim

import (
	"errors"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/server/sim"
)

// instance is the id of the static member that each group has.
const instance = "i"

type machine struct {
	*txn.Machine
	topics topics
}

// New returns an empty machine, for [sim.Options.NewGroups].
func New(c sim.MachineConfig) sim.Groups {
	memory := limit.NewQuota(1<<30, new(limit.Counter))
	g := groups.New(groups.Config{Members: memory, Offsets: memory, Catalog: topics{c.Catalog}, Locks: locksOf(c)})
	config := txn.Config{Memory: memory, Retention: time.Hour, Elected: c.Elected, Founding: c.Catalog.Producers().Founding, MayBegin: c.Catalog.Transactions().MayBegin}
	m := machine{txn.New(g, config), topics{c.Catalog}}
	for number, timeout := range sim.Timeouts {
		m.setSession(number, timeout)
	}
	for number, settings := range sim.ShareGroups {
		m.configureQueue(number, settings)
	}
	return m
}

// configure changes the settings of a group, in this machine only.
func (g machine) configure(group string, changes ...groups.SettingChange) {
	change, err := g.Configure(group, groups.Author{MayWrite: func(string) error { return nil }}, changes, false)
	if err != nil {
		panic(err)
	}
	_ = g.Apply(&change.Control[0]) // it is well-formed
}

func sender(m sim.Member) groups.Sender {
	return groups.Sender{ID: m.ID, Instance: new(instance), Generation: m.Generation}
}

func (g machine) Join(now time.Time, group int, answer func(sim.Member, error)) statelog.Change {
	p := groups.Profile{Instance: new(instance), Session: 15 * time.Second, Rebalance: time.Second, Protocols: []groups.Protocol{{Name: "p"}}}
	return g.Machine.Join(now, strconv.Itoa(group), groups.JoinRequest{Profile: p, Type: "t"}, func(a groups.JoinResponse, err error) {
		answer(sim.Member{Group: group, ID: a.Member, Generation: a.Generation}, err)
	})
}

func (g machine) Sync(now time.Time, m sim.Member, answer func(error)) statelog.Change {
	return g.Machine.Sync(now, strconv.Itoa(m.Group), groups.SyncRequest{Sender: sender(m)}, func(_ groups.SyncResponse, err error) { answer(err) })
}

func (g machine) Commit(now time.Time, m sim.Member, offset uint64, metadata int) (statelog.Change, error) {
	offsets := map[groups.Partition]groups.Offset{{}: {Next: int64(offset), Metadata: strings.Repeat("m", metadata)}}
	return g.Machine.Commit(now, strconv.Itoa(m.Group), &groups.CommitRequest{Sender: sender(m), Offsets: offsets})
}

func (g machine) Offset(group int) uint64 {
	o, _ := g.Machine.Offset(strconv.Itoa(group), groups.Partition{})
	return uint64(o.Next)
}

func request(r sim.Request) txn.Request {
	req := txn.Request{ID: strconv.Itoa(r.ID), Producer: txn.Producer(r.Producer), V2: r.V2}
	if r.NewID >= 0 {
		req.NewID = &r.NewID
	}
	return req
}

func outcome(r sim.Request) txn.State {
	if r.Op == sim.OpCommit {
		return txn.Committed
	}
	return txn.Aborted
}

func (g machine) Decide(now time.Time, r sim.Request) (c statelog.Change, _ sim.Producer, err error) {
	req := request(r)
	next := req.Producer
	switch r.Op {
	case sim.OpInit:
		c, next, err = g.Init(now, req, r.Timeout, "")
	case sim.OpAdd:
		c, err = g.Add(now, req, r.Partitions, len(r.Partitions) == 0)
	case sim.OpOffset:
		offsets := map[groups.Partition]groups.Offset{{}: {Next: int64(r.Offset)}}
		c, err = g.AddOffsets(now, req, req.ID, &groups.CommitRequest{Sender: groups.Sender{Generation: -1}, Offsets: offsets})
	case sim.OpCommit, sim.OpAbort:
		c, next, err = g.End(now, req, outcome(r))
	case sim.OpTimeout:
		c = g.AbortOverdue(now)
	}
	if errors.Is(err, txn.ErrNeedsProducerID) {
		err = sim.ErrNeedsProducerID
	}
	return c, sim.Producer(next), err
}

func (g machine) Admits(r sim.Request) bool {
	missing, err := g.Missing(request(r), r.Partitions)
	return err == nil && len(missing) == 0
}

func (g machine) EndsWithoutRoom(r sim.Request) bool {
	return r.Op == sim.OpTimeout || g.Machine.EndsWithoutRoom(strconv.Itoa(r.ID), outcome(r))
}
