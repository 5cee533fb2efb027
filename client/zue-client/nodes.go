package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/wire"
)

// nodesVariable is the environment variable that replaces --node.
const nodesVariable = "ZUE_NODES"

// server holds the addresses of a command: host and port from the arguments, and other nodes.
type server struct {
	host, port string
	others     []string
}

func (s server) address() string { return net.JoinHostPort(s.host, s.port) }

// addresses returns all addresses in the order in which the client tries them.
func (s server) addresses() []string { return append([]string{s.address()}, s.others...) }

// onServer returns the RunE of a command whose first arguments are host and port. run gets all arguments.
func (a *app) onServer(run func(cmd *cobra.Command, s server, args []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		s, err := a.parseServer(cmd.Context(), args[0], args[1])
		if err != nil {
			return err
		}
		return run(cmd, s, args)
	}
}

// parseServer checks the settings that all commands share: host, port, other nodes, timeout and login.
func (a *app) parseServer(ctx context.Context, host, port string) (server, error) {
	if host == "" {
		return server{}, program.Usagef("host \"\": must not be empty")
	}
	n, err := strconv.ParseUint(port, 10, 16)
	if err != nil || n == 0 {
		return server{}, program.Usagef("port %q: must be a number from 1 to 65535", port)
	}
	if a.timeout <= 0 {
		return server{}, program.Usagef("--timeout %v: must be more than 0, such as 10s", a.timeout)
	}
	// JoinHostPort adds brackets to an IPv6 address.
	if strings.HasPrefix(host, "[") && strings.HasSuffix(host, "]") {
		host = host[1 : len(host)-1]
	}
	s := server{host: host, port: strconv.FormatUint(n, 10)}
	if s.others, err = a.parseNodes(s.address()); err != nil {
		return s, err
	}
	return s, a.readLogin(ctx)
}

// parseNodes returns the addresses of --node or, without it, of ZUE_NODES. It omits first, and repeated ones.
func (a *app) parseNodes(first string) ([]string, error) {
	given, from := a.nodes, "--node"
	if len(given) == 0 {
		given, from = strings.Split(os.Getenv(nodesVariable), ","), nodesVariable
	}
	var others []string
	for _, node := range given {
		if node = strings.TrimSpace(node); node == "" {
			continue
		}
		host, port, err := net.SplitHostPort(node)
		n, notANumber := strconv.ParseUint(port, 10, 16)
		if err != nil || host == "" || notANumber != nil || n == 0 {
			return nil, program.Usagef("%s %q: must be host:port, such as 127.0.0.1:9002", from, node)
		}
		if node != first && !slices.Contains(others, node) {
			others = append(others, node)
		}
	}
	return others, nil
}

// limit returns a context that ends after --timeout. It needs no cancel function, because a run makes few of them.
func (a *app) limit(ctx context.Context) context.Context {
	ctx, cancel := context.WithTimeout(ctx, a.timeout)
	_ = cancel // the timeout releases the context
	return ctx
}

// pause waits for some time. It fails if ctx ends before.
func pause(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// dial connects within the timeout.
func (a *app) dial(ctx context.Context, s server, opts client.Options) (*client.Client, error) {
	return a.dialAddresses(ctx, s.addresses(), opts)
}

func (a *app) dialAddresses(ctx context.Context, addresses []string, opts client.Options) (*client.Client, error) {
	opts.DialTimeout, opts.StallTimeout = a.timeout, a.timeout
	return client.Dial(a.limit(ctx), addresses, a.login.options(opts))
}

// electionPoll is the time between two attempts to reach the leader.
const electionPoll = 100 * time.Millisecond

// dialLeader connects to the leader. Without a leader, it waits for an election. Commands that must not send an append
// twice need it, because they cannot retry an append that a follower has refused.
func (a *app) dialLeader(ctx context.Context, s server, opts client.Options) (*client.Client, error) {
	opts.NoRetry = true
	c, err := a.dial(ctx, s, opts)
	if err != nil {
		return nil, err
	}
	limited := a.limit(ctx)
	var cause error // of the last attempt that was not cut short by the timeout
	for {
		leader, err := a.findLeader(limited, c)
		if err == nil && leader == c.Address() {
			return c, nil
		}
		if err == nil {
			var toLeader *client.Client
			if toLeader, err = a.dialAddresses(limited, []string{leader}, opts); err == nil {
				_ = c.Close()
				return toLeader, nil
			}
			err = &leaderError{err, leader}
		}
		if cause == nil || limited.Err() == nil {
			cause = err
		}
		if errors.Is(err, client.ErrProtocol) {
			_ = c.Close()
			return nil, err // not a Zue server: retrying is useless
		}
		if pause(limited, electionPoll) != nil {
			_ = c.Close()
			return nil, cause
		}
	}
}

// findLeader returns the address of the leader. A single server, or one that refuses status requests, counts as the
// leader.
func (a *app) findLeader(ctx context.Context, c *client.Client) (string, error) {
	st, err := c.Status(ctx)
	switch {
	case errors.As(err, new(*wire.Error)):
		return c.Address(), nil
	case err != nil:
		return "", err
	case st.Cluster == nil || st.Cluster.Leader == st.Cluster.Node:
		return c.Address(), nil
	case st.Cluster.LeaderAddress == "":
		return "", fmt.Errorf("%s knows no leader: most nodes of the cluster must be up", c.Address())
	}
	return st.Cluster.LeaderAddress, nil
}

// withClient connects and calls do, whose requests share one timeout.
func (a *app) withClient(ctx context.Context, s server, opts client.Options, do func(ctx context.Context, c *client.Client) error) error {
	c, err := a.dial(ctx, s, opts)
	if err != nil {
		return err
	}
	defer c.Close()
	return do(a.limit(ctx), c)
}

// reading returns the options for requests that any node can answer. They retry on another node if there is one.
func (s server) reading() client.Options { return client.Options{NoRetry: len(s.others) == 0} }
