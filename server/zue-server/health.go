package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/zue-log/zue/internal/program"
)

const (
	// healthTimeout limits how long "zue-server health" waits for the server.
	healthTimeout = 3 * time.Second
	// maxHealthBytes limits how much of the response of /readyz is included in an error message.
	maxHealthBytes = 4 << 10
)

func healthCommand() *cobra.Command {
	var c config
	server := new(cobra.Command) // has all flags of the server, because the environment and the file may set any
	c.flags(server.Flags())
	program.UseGrammar(server)
	cmd := &cobra.Command{
		Use:   "health [<port>]",
		Short: "Check that the server on this machine is ready",
		Long: `health requests /readyz from the server that --config and the ZUE_ environment variables configure, and
fails unless the server is ready. It is the health check of the container image, and needs no authentication.`,
		Args: func(_ *cobra.Command, args []string) error {
			// Allow one optional argument, the port.
			return program.CheckArgs(args[min(len(args), 1):])
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			page, err := readyURL(&c, server.Flags(), args)
			if err != nil {
				return program.ValueError{Err: err}
			}
			if err := checkReady(cmd.Context(), page); err != nil {
				return err
			}
			_, err = fmt.Fprintln(cmd.OutOrStdout(), "ready")
			return err
		},
	}
	cmd.SetFlagErrorFunc(flagError)
	cmd.Flags().AddFlag(server.Flags().Lookup("config"))
	cmd.Flags().AddFlag(server.Flags().Lookup("node-id"))
	return cmd
}

// readyURL returns the /readyz URL of the server that the flags of c, the environment and the file of --config
// configure. If args is not empty, args[0] is the port.
func readyURL(c *config, flags *pflag.FlagSet, args []string) (string, error) {
	settings, err := applySettings(flags, args)
	c.member.Dir = "." // any will do
	if err = errors.Join(err, c.readArguments(args, settings["peers"])); err != nil {
		return "", withOrigins(flags, err)
	}
	if !slices.Contains(c.protocols, "http") {
		return "", fmt.Errorf("%s: the health check needs http", settings["protocols"])
	}
	own, _ := c.member.Conf.Node(c.member.Self)
	host := cmp.Or(c.listen, own.Host, defaultListen)
	if net.ParseIP(host).IsUnspecified() {
		host = defaultListen
	}
	page := url.URL{Scheme: "http", Host: net.JoinHostPort(host, strconv.Itoa(int(c.port))), Path: "/readyz"}
	if c.member.TLS.CertFile != "" {
		page.Scheme = "https"
	}
	return page.String(), nil
}

// checkReady requests the URL page, and returns an error unless the response is 200 OK.
func checkReady(ctx context.Context, page string) error {
	ctx, cancel := context.WithTimeout(ctx, healthTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, page, nil)
	if err != nil {
		return err
	}
	// Skip verification, because the certificate may not be valid for loopback, and the request contains no secret.
	unverified := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, DisableKeepAlives: true}
	response, err := unverified.RoundTrip(request)
	if err != nil {
		return fmt.Errorf("get %s: %w", page, err)
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusOK {
		return nil
	}
	checks, _ := io.ReadAll(io.LimitReader(response.Body, maxHealthBytes)) // the status is enough
	return fmt.Errorf("get %s: %s\n%s", page, response.Status, strings.TrimSpace(string(checks)))
}
