package kafka

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"strconv"
	"strings"
	"testing"

	"github.com/zue-log/zue/tests/harness"
)

// kcat is the program of that name, with Debian's librdkafka.
type kcat struct {
	// patient keeps the producer from exiting when it has lost its connections to all nodes.
	patient bool
}

func (kcat) version(t *testing.T) string {
	return printedVersion(t, exec.Command("kcat", "-V"), `librdkafka [\d.]+`)
}

// These separate the input of kcat.
const afterKey, afterValue = "<after key>", "<after value>"

func runKcat(ctx context.Context, servers []string, args ...string) (*exec.Cmd, *harness.Output) {
	cmd, errs := exec.CommandContext(ctx, "kcat", append([]string{"-b", strings.Join(servers, ",")}, args...)...), &harness.Output{}
	cmd.Stderr = errs
	return cmd, errs
}

// createTopic asks for the metadata of the topic, which creates it.
func (kcat) createTopic(ctx context.Context, servers []string, topic string) error {
	cmd, errs := runKcat(ctx, servers, "-L", "-t", topic, "-X", "allow.auto.create.topics=true")
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%w: %s", err, errs)
	}
	return nil
}

func (k kcat) produce(ctx context.Context, servers []string, topic, codec string, records <-chan record) error {
	first, ok := <-records
	if !ok {
		return nil
	}
	args := []string{
		"-P", "-t", topic, "-z", codec, "-Z", "-K", afterKey, "-D", afterValue, "-X", "enable.idempotence=true",
	}
	if k.patient {
		args = append(args, "-E")
	}
	for _, h := range first.Headers {
		args = append(args, "-H", h.Key+"="+string(h.Value))
	}
	cmd, errs := runKcat(ctx, servers, args...)
	in, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	for r := first; ok && err == nil; r, ok = <-records {
		if r.Key != nil {
			_, err = io.WriteString(in, string(r.Key)+afterKey)
		}
		if err == nil {
			_, err = io.WriteString(in, string(r.Value)+afterValue)
		}
	}
	err = errors.Join(err, in.Close())
	if err := errors.Join(err, cmd.Wait()); err != nil {
		return fmt.Errorf("%w: %s", err, errs)
	}
	return nil
}

func (kcat) consume(ctx context.Context, servers []string, topic string, n int) (records []record, err error) {
	cmd, errs := runKcat(ctx, servers, "-C", "-t", topic, "-p", "0", "-o", "0", "-c", strconv.Itoa(n), "-u", "-f",
		`%K %S %T %h\n%k%s`)
	out, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	for in := bufio.NewReader(out); len(records) < n && err == nil; {
		var r record
		if r, err = readKcat(in); err == nil {
			records = append(records, r)
		}
	}
	if err := errors.Join(err, cmd.Wait()); err != nil {
		return records, fmt.Errorf("%w: %s", err, errs)
	}
	return records, nil
}

// readKcat reads a record from the output of kcat.
func readKcat(in *bufio.Reader) (r record, err error) {
	line, err := in.ReadString('\n')
	if err != nil {
		return r, err
	}
	fields := strings.SplitN(strings.TrimSuffix(line, "\n"), " ", 4)
	if len(fields) < 4 {
		return r, fmt.Errorf("invalid output of kcat: %q", line)
	}
	for i, to := range []*[]byte{&r.Key, &r.Value} {
		n, err := strconv.Atoi(fields[i])
		if err != nil {
			return r, err
		}
		if n >= 0 { // not null
			*to = make([]byte, n)
			if _, err := io.ReadFull(in, *to); err != nil {
				return r, err
			}
		}
	}
	for h := range strings.SplitSeq(fields[3], ",") {
		if key, value, ok := strings.Cut(h, "="); ok {
			r.Headers = append(r.Headers, header{key, []byte(value)})
		}
	}
	r.Millis, err = strconv.ParseInt(fields[2], 10, 64)
	return r, err
}
