package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/internal/units"
)

const (
	// minFreeBytes is the free disk space below which "zue-deploy check" reports a problem.
	minFreeBytes = 1 << 30
	// minFiles is the number of open files that a machine must allow. It equals LimitNOFILE in the systemd unit.
	minFiles = 1048576

	// listenScript is a Perl script that listens on a host and port until its standard input ends. Perl and bash are
	// part of every Debian system.
	listenScript = `use IO::Socket::IP; $SIG{PIPE} = "IGNORE"; $| = 1;
my $s = IO::Socket::IP->new(LocalHost => $ARGV[0], LocalPort => $ARGV[1], Listen => 50, ReuseAddr => 1) or die "listen on $ARGV[0] port $ARGV[1]: $@\n";
print "ready\n"; 1 while <STDIN>;`
	// dialScript is a shell script that succeeds if it can connect to host $1 and port $2 within 5 seconds.
	dialScript = `timeout 5 bash -c 'exec 3<>"/dev/tcp/$1/$2"' bash "$1" "$2"`
)

// Check looks for reasons why a cluster would not work on the machines: their connections in every direction, clocks,
// disks and limits. It reports each result. The error is not nil if there is a problem.
func (c *Cluster) Check(ctx context.Context) error {
	var mu sync.Mutex
	var clocks []time.Duration // how far the machines' clocks are ahead of this computer's
	problems := []error{c.unreachable()}
	problems = append(problems, c.each(c.choose(reachable), func(n *node) error {
		ahead, err := c.checkMachine(ctx, n)
		mu.Lock()
		defer mu.Unlock()
		clocks = append(clocks, ahead)
		return err
	}))
	if problem := health.ClockProblem(clocks); problem != "" {
		problems = append(problems, errors.New(problem))
	}
	problems = append(problems, c.checkConnections(ctx))
	if err := errors.Join(problems...); err != nil {
		return err
	}
	c.event(nil, "checked", "no problems found on %s", units.Count(len(c.nodes), "machine"))
	return nil
}

// checkMachine checks a machine's free disk space and its limit on open files. It also returns how far the machine's
// clock is ahead of the local one.
func (c *Cluster) checkMachine(ctx context.Context, n *node) (ahead time.Duration, err error) {
	start := time.Now()
	clock, err := n.runForNumber(ctx, "date +%s%N")
	if err != nil {
		return 0, err
	}
	// Assume that the machine read its clock halfway through the round trip.
	ahead = time.Unix(0, clock).Sub(start.Add(time.Since(start) / 2))
	// The data directory may not exist yet, so measure its nearest existing parent.
	free, err := n.runForNumber(ctx,
		`dir=$1; until [ -d "$dir" ]; do dir=$(dirname "$dir"); done; df -B1 --output=avail "$dir" | tail -n 1`)
	if err != nil {
		return ahead, err
	}
	files, err := n.runForNumber(ctx, "cat /proc/sys/fs/nr_open")
	if err != nil {
		return ahead, err
	}
	c.event(n, "machine", "%d GiB free in %s, clock differs by %v", free>>30, n.Dir, ahead.Round(time.Millisecond))
	var problems []error
	if free < minFreeBytes {
		problems = append(problems, fmt.Errorf("%v: only %d MiB are free in %s: use a larger disk", n, free>>20, n.Dir))
	}
	if files < minFiles {
		problems = append(problems, fmt.Errorf(
			"%v: a program can open only %d files, but the service needs %d: raise fs.nr_open with sysctl",
			n, files, minFiles))
	}
	return ahead, errors.Join(problems...)
}

// runForNumber runs a shell script on the node's machine, with n.Dir as $1, and parses its output as an integer.
func (n *node) runForNumber(ctx context.Context, script string) (int64, error) {
	out, err := n.machine.Run(ctx, "sh", "-c", script, "sh", n.Dir)
	if err != nil {
		return 0, err
	}
	number, err := strconv.ParseInt(strings.TrimSpace(out), 10, 64)
	if err != nil {
		return 0, fmt.Errorf("%v: %s: %w", n, script, err)
	}
	return number, nil
}

// checkConnections tests that each machine can connect to the port of every node. On machines without a running server,
// it starts a temporary listener on that port.
func (c *Cluster) checkConnections(ctx context.Context) (err error) {
	nodes := c.choose(reachable)
	for _, n := range nodes {
		if n.active {
			continue
		}
		stop, listenErr := n.machine.Hold(ctx, "perl", "-e", listenScript, cmp.Or(n.Flags["listen"], n.Host()), n.Port())
		if listenErr != nil {
			return listenErr
		}
		defer func() { err = errors.Join(err, stop()) }()
	}
	return c.each(nodes, func(from *node) error {
		var failed []error
		for _, to := range nodes {
			if _, err := from.machine.Run(ctx, "sh", "-c", dialScript, "sh", to.Host(), to.Port()); err != nil {
				failed = append(failed, fmt.Errorf(
					"%v cannot connect to %v at %s: check the address and the firewalls: %w", from, to, to.Address, err))
			}
		}
		if len(failed) == 0 {
			c.event(from, "connected", "reaches all nodes")
		}
		return errors.Join(failed...)
	})
}
