// Package groupsim plugs the server's machine of consumer groups into the simulator.
package groupsim

import (
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/sim"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
)

// instance is the id of the static member that each group has.
const instance = "i"

type machine struct{ *groups.Machine }

// New returns an empty machine, for [sim.Options.NewGroups].
func New() sim.Groups {
	memory := limit.NewQuota(1<<30, new(limit.Counter))
	return machine{groups.New(groups.Config{Members: memory, Offsets: memory})}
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
