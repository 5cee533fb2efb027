//go:build faults

package replication

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"strconv"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// forwarderCommand, as the first argument, makes this program the forwarder of [hosts]. The
	// one-way delay between servers and the number of hosts follow.
	forwarderCommand = "forward-packets"

	firstAddress = 10 // last byte of host 0's IP address; the other hosts' follow
	firstTUN     = 3  // file descriptor of host 0's TUN device; the other hosts' follow

	virtioHeader = 10 // bytes before each IP packet
	ipv4Header   = 20
)

func init() {
	if len(os.Args) != 4 || os.Args[1] != forwarderCommand {
		return
	}
	delay, err := time.ParseDuration(os.Args[2])
	hosts, notANumber := strconv.Atoi(os.Args[3])
	if err = errors.Join(err, notANumber); err == nil {
		err = forward(delay, hosts)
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
	delay   time.Duration
	poll    []unix.PollFd // the TUN devices by host, then standard input
	cut     []bool        // by host
	delayed []packet      // in the order in which they are due
	spare   [][]byte
	buffer  [virtioHeader + 64<<10]byte
}

// forward runs a forwarder until standard input ends.
func forward(delay time.Duration, hosts int) error {
	runtime.LockOSThread()
	// Real-time priority, so that packets do not wait for a processor. Without permission for it, delays are longer on
	// a busy machine.
	_ = unix.SchedSetAttr(0, &unix.SchedAttr{Policy: unix.SCHED_FIFO, Priority: 1}, 0)
	f := &forwarder{delay: delay, cut: make([]bool, hosts)}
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
			f.cut[command[0]] = command[1] != 0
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
		if from == 0 || p.to == 0 {
			f.deliver(p)
			continue
		}
		var kept []byte
		if last := len(f.spare) - 1; last >= 0 {
			kept, f.spare = f.spare[last], f.spare[:last]
		}
		p.due, p.bytes = time.Now().Add(f.delay), append(kept[:0], p.bytes...)
		f.delayed = append(f.delayed, p)
	}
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
	if !f.cut[p.from] && !f.cut[p.to] {
		_, _ = unix.Write(int(f.poll[p.to].Fd), p.bytes)
	}
}
