//go:build faults

package replication

import (
	"encoding/json"
	"fmt"
	"os"
	"runtime"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// forwarderCommand, as the first argument, makes this program the forwarder of [hosts]. The second argument is
	// a [topology] in JSON.
	forwarderCommand = "forward-packets"
	// siteLink takes the place of a host's number in a command to the forwarder, and means the link between the sites.
	siteLink = 255
	// maxQueueTime is the size of the buffer in front of a link with a limited rate. Further packets are dropped.
	maxQueueTime = 200 * time.Millisecond

	firstAddress = 10 // last byte of host 0's IP address; the other hosts' follow
	firstTUN     = 3  // file descriptor of host 0's TUN device; the other hosts' follow

	virtioHeader = 10 // bytes before each IP packet
	ipv4Header   = 20
)

// topology describes the network between simulated hosts. Host 0 is for clients, and reaches all others without delay.
type topology struct {
	Servers int // the number of hosts apart from host 0
	// SecondSite is the first host of the second site. If it is 0, each server is at a site of its own.
	SecondSite int
	// RoundTrip applies between sites. Packets within a site are not delayed.
	RoundTrip time.Duration
	// BytesPerSecond limits what each site can send to other sites; 0 means no limit.
	BytesPerSecond int
}

// site returns the number of the first host at the same site as a server's host.
func (t topology) site(host int) int {
	switch {
	case t.SecondSite == 0:
		return host
	case host < t.SecondSite:
		return 1
	}
	return t.SecondSite
}

// crossesSites reports whether packets between two hosts use the link between sites.
func (t topology) crossesSites(from, to int) bool {
	return from != 0 && to != 0 && t.site(from) != t.site(to)
}

func init() {
	if len(os.Args) != 3 || os.Args[1] != forwarderCommand {
		return
	}
	var network topology
	err := json.Unmarshal([]byte(os.Args[2]), &network)
	if err == nil {
		err = forward(network)
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "forwarder: %v\n", err)
		os.Exit(1)
	}
	os.Exit(0)
}

// packet is an IP packet in flight. bytes starts with its virtio header.
type packet struct {
	due      time.Time
	from, to int
	bytes    []byte
}

// forwarder passes packets between TUN devices. It runs in its own process, because in the tests' process it would wait
// for busy goroutines.
type forwarder struct {
	topology
	linkCut   bool
	busyUntil []time.Time   // by site: when it will have sent the packets that wait for the limited link
	poll      []unix.PollFd // the TUN devices by host, then standard input
	cut       []bool        // by host
	delayed   []packet      // in the order in which they are due
	spare     [][]byte
	buffer    [virtioHeader + 64<<10]byte
}

// forward runs a forwarder until standard input ends.
func forward(network topology) error {
	runtime.LockOSThread()
	// Real-time priority, so that packets do not wait for a processor. Without permission for it, delays are longer on
	// a busy machine.
	_ = unix.SchedSetAttr(0, &unix.SchedAttr{Policy: unix.SCHED_FIFO, Priority: 1}, 0)
	hosts := network.Servers + 1
	f := &forwarder{topology: network, cut: make([]bool, hosts), busyUntil: make([]time.Time, hosts)}
	for i := range hosts {
		if err := unix.SetNonblock(firstTUN+i, true); err != nil {
			return fmt.Errorf("TUN device of host %d: %w", i, err)
		}
		f.poll = append(f.poll, unix.PollFd{Fd: int32(firstTUN + i), Events: unix.POLLIN})
	}
	f.poll = append(f.poll, unix.PollFd{Fd: 0, Events: unix.POLLIN})
	for {
		if _, err := unix.Ppoll(f.poll, f.timeout(), nil); err != nil && err != unix.EINTR {
			return fmt.Errorf("poll: %w", err)
		}
		if f.poll[len(f.cut)].Revents != 0 {
			var command [2]byte
			if n, err := unix.Read(0, command[:]); n < len(command) {
				return err
			}
			if command[0] == siteLink {
				f.linkCut = command[1] != 0
			} else {
				f.cut[command[0]] = command[1] != 0
			}
		}
		for from := range f.cut {
			if f.poll[from].Revents != 0 {
				f.receive(from)
			}
		}
		f.deliverDue()
	}
}

// timeout returns the time until the next delivery; nil: no packet is waiting.
func (f *forwarder) timeout() *unix.Timespec {
	if len(f.delayed) == 0 {
		return nil
	}
	ts := unix.NsecToTimespec(int64(max(0, time.Until(f.delayed[0].due))))
	return &ts
}

// receive reads up to 32 packets from a host, so that the other hosts do not wait.
func (f *forwarder) receive(from int) {
	for range 32 {
		n, err := unix.Read(int(f.poll[from].Fd), f.buffer[:])
		if err != nil {
			return // no more packets
		}
		p := packet{from: from, bytes: f.buffer[:n]}
		if n < virtioHeader+ipv4Header || p.bytes[virtioHeader]>>4 != 4 {
			continue
		}
		p.to = int(p.bytes[virtioHeader+ipv4Header-1]) - firstAddress
		if p.to < 0 || p.to >= len(f.cut) {
			continue
		}
		if f.crossesSites(from, p.to) {
			f.delay(p)
		} else {
			f.deliver(p)
		}
	}
}

// delay queues a copy of a packet until it has crossed the link between sites, or drops it if the link is congested.
func (f *forwarder) delay(p packet) {
	sent := time.Now()
	if f.BytesPerSecond > 0 {
		site := f.site(p.from)
		wait := max(0, f.busyUntil[site].Sub(sent))
		if wait > maxQueueTime {
			return
		}
		sent = sent.Add(wait + time.Duration(len(p.bytes))*time.Second/time.Duration(f.BytesPerSecond))
		f.busyUntil[site] = sent
	}
	var kept []byte
	if last := len(f.spare) - 1; last >= 0 {
		kept, f.spare = f.spare[last], f.spare[:last]
	}
	p.due, p.bytes = sent.Add(f.RoundTrip/2), append(kept[:0], p.bytes...)
	position := len(f.delayed)
	for position > 0 && f.delayed[position-1].due.After(p.due) { // another site's queue may be longer
		position--
	}
	f.delayed = slices.Insert(f.delayed, position, p)
}

func (f *forwarder) deliverDue() {
	now, n := time.Now(), 0
	for n < len(f.delayed) && !f.delayed[n].due.After(now) {
		f.deliver(f.delayed[n])
		f.spare = append(f.spare, f.delayed[n].bytes)
		n++
	}
	f.delayed = f.delayed[:copy(f.delayed, f.delayed[n:])]
}

// deliver passes a packet to its host. Errors are ignored, since any network may lose packets.
func (f *forwarder) deliver(p packet) {
	isLost := f.cut[p.from] || f.cut[p.to] || f.linkCut && f.crossesSites(p.from, p.to)
	if !isLost {
		_, _ = unix.Write(int(f.poll[p.to].Fd), p.bytes)
	}
}
