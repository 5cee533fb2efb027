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
	minFreeBytes = 1 << 30
	// minFiles is LimitNOFILE in the unit.
	minFiles = 1048576

	// listen accepts connections on an address until its standard input ends. Perl and bash are part of every Debian.
	listen = `use IO::Socket::IP; $SIG{PIPE} = "IGNORE"; $| = 1;
my $s = IO::Socket::IP->new(LocalHost => $ARGV[0], LocalPort => $ARGV[1], Listen => 50, ReuseAddr => 1) or die "listen on $ARGV[0] port $ARGV[1]: $@\n";
print "ready\n"; 1 while <STDIN>;`
	dial = `timeout 5 bash -c 'exec 3<>"/dev/tcp/$1/$2"' bash "$1" "$2"`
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

// checkMachine checks a machine by itself, and returns how far its clock is ahead.
func (c *Cluster) checkMachine(ctx context.Context, n *node) (ahead time.Duration, err error) {
	start := time.Now()
	clock, err := n.number(ctx, "date +%s%N")
	if err != nil {
		return 0, err
	}
	ahead = time.Unix(0, clock).Sub(start.Add(time.Since(start) / 2))
	free, err := n.number(ctx, `dir=$1; until [ -d "$dir" ]; do dir=$(dirname "$dir"); done; df -B1 --output=avail "$dir" | tail -n 1`)
	if err != nil {
		return ahead, err
	}
	files, err := n.number(ctx, "cat /proc/sys/fs/nr_open")
	if err != nil {
		return ahead, err
	}
	c.event(n, "machine", "%d GiB free in %s, clock differs by %v", free>>30, n.Dir, ahead.Round(time.Millisecond))
	var problems []error
	if free < minFreeBytes {
		problems = append(problems, fmt.Errorf("%v: only %d MiB are free in %s: use a larger disk", n, free>>20, n.Dir))
	}
	if files < minFiles {
		problems = append(problems, fmt.Errorf("%v: a program can open only %d files, and the service wants %d: raise fs.nr_open with sysctl", n, files, minFiles))
	}
	return ahead, errors.Join(problems...)
}

// number runs a script that prints a number. Its $1 is the directory for the data.
func (n *node) number(ctx context.Context, script string) (int64, error) {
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

// checkConnections connects from each machine to the port of each other node. Where no server runs, it listens on the
// port in the meantime.
func (c *Cluster) checkConnections(ctx context.Context) (err error) {
	nodes := c.choose(reachable)
	for _, n := range nodes {
		if n.active {
			continue
		}
		stop, listenErr := n.machine.Hold(ctx, "perl", "-e", listen, cmp.Or(n.Flags["listen"], n.Host()), n.Port())
		if listenErr != nil {
			return listenErr
		}
		defer func() { err = errors.Join(err, stop()) }()
	}
	return c.each(nodes, func(from *node) error {
		var failed []error
		for _, to := range nodes {
			if _, err := from.machine.Run(ctx, "sh", "-c", dial, "sh", to.Host(), to.Port()); err != nil {
				failed = append(failed, fmt.Errorf("%v cannot connect to %v at %s: check the address and the firewalls: %w", from, to, to.Address, err))
			}
		}
		if len(failed) == 0 {
			c.event(from, "connected", "reaches all nodes")
		}
		return errors.Join(failed...)
	})
}
