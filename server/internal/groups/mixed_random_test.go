package groups

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/errcode"
)

// TestRandomDeployments restarts the programs of a group with random protocols, while responses get lost, the topic
// grows, and the leader changes, also between the steps of a join. No partition may ever have two readers, and the
// group must settle in the end.
func TestRandomDeployments(t *testing.T) {
	conversions := 0
	for seed := range uint64(100) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			cryptotest.SetGlobalRandom(t, seed) // for the ids of members
			d := &deployment{scene: newScene(t, 1<<20, 6), random: rand.New(rand.NewPCG(seed, 0)), faulty: true}
			for i := range d.programs {
				d.restart(i)
			}
			for range 600 {
				before := d.Overview("g").Kind
				d.randomStep()
				d.readers()
				if d.Overview("g").Kind != before {
					conversions++
				}
			}
			d.requireSettles()
		})
	}
	t.Log(conversions, "conversions")
}

// deployment has the running programs of a group. Those at even positions are static members.
type deployment struct {
	*scene
	random   *rand.Rand
	programs [4]program
	faulty   bool
}

// program has a client of one of the two protocols.
type program struct {
	classic  *classicClient
	consumer *reader
}

func (d *deployment) fault(oneIn int) bool { return d.faulty && d.random.IntN(oneIn) == 0 }

func (d *deployment) randomStep() {
	i := d.random.IntN(len(d.programs))
	switch {
	case d.fault(25):
		d.restart(i)
	case d.fault(40):
		d.changeLeader()
	case d.fault(200):
		d.setTopic("t", d.topics["t"]+1)
	case d.fault(10):
		d.wait(time.Second)
	default:
		d.run(d.programs[i])
	}
}

func (d *deployment) changeLeader() {
	d.Close()
	d.failOver()
}

// restart stops a program, and starts its successor.
func (d *deployment) restart(i int) {
	var instance *string
	leaveEpoch := int32(LeaveEpoch)
	if i%2 == 0 {
		instance, leaveEpoch = new(fmt.Sprint("instance", i)), StaticLeaveEpoch
	}
	switch p := d.programs[i]; {
	case p.consumer != nil:
		p.consumer.Epoch = leaveEpoch
		_, _ = p.consumer.send() // it may not have joined yet
	case p.classic != nil && instance == nil:
		p.classic.leave()
	}
	if d.random.IntN(4) == 0 {
		c := d.reader(fmt.Sprint(d.random.Uint32()))
		c.Instance, c.Rebalance = instance, new(classicTimeout)
		d.programs[i] = program{consumer: c}
		return
	}
	c := d.classic(d.random.IntN(3) > 0)
	c.Instance = instance
	c.losesResponse = func() bool { return d.fault(15) }
	c.duringJoin = func() {
		if d.fault(20) {
			d.changeLeader()
		}
	}
	d.programs[i] = program{classic: c}
}

// run lets a program send its next request.
func (d *deployment) run(p program) {
	if p.classic != nil {
		p.classic.step()
		return
	}
	c := p.consumer
	a, err := c.send()
	if errors.Is(err, errcode.InstanceInUse) {
		return
	}
	require.NoError(d.t, err)
	if !d.fault(15) {
		c.Epoch, c.Owned = a.Epoch, a.Assignment
	}
}

// readers returns the position of the program that reads each partition. It fails the test if there are two.
func (d *deployment) readers() map[int32]int {
	readers := map[int32]int{}
	for i, p := range d.programs {
		var reads []int32
		if p.classic != nil {
			reads = p.classic.reads
		} else {
			for _, indexes := range assignor.ByTopic(p.consumer.Owned) {
				reads = indexes
			}
		}
		for _, index := range reads {
			if other, taken := readers[index]; taken {
				d.t.Fatalf("programs %d and %d read partition %d", other, i, index)
			}
			readers[index] = i
		}
	}
	return readers
}

// requireSettles ends the faults. All partitions must get a reader, and the group must free its memory after its last
// member.
func (d *deployment) requireSettles() {
	const pause = 10 * time.Second
	d.faulty = false
	for range 3 * classicTimeout / pause {
		d.wait(pause)
		for _, p := range d.programs {
			d.run(p)
			d.readers()
		}
	}
	hasConsumer := slices.ContainsFunc(d.programs[:], func(p program) bool { return p.consumer != nil })
	described := d.Describe("g")
	require.Equal(d.t, hasConsumer, described.Kind == Consumer)
	require.Equal(d.t, Stable, described.State)
	require.Len(d.t, described.Members, len(d.programs))
	require.Len(d.t, d.readers(), int(d.topics["t"]))

	d.wait(time.Hour)
	require.Zero(d.t, d.config.Members.Taken())
	last := map[string][]byte{}
	for _, r := range d.log {
		last[string(r.Key)] = r.Value
	}
	for key, value := range last {
		require.Nil(d.t, value, "the record %q remains", key)
	}
}
