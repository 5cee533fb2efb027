package kafka

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"strconv"
	"strings"
	"testing"

	"github.com/zue-log/zue/tests/harness"
)

// kafkajs is the npm package of that name. kafkajs.js uses it.
type kafkajs struct{}

func (kafkajs) version(t *testing.T) string {
	return printedVersion(t, exec.Command("node", "-p", "require('kafkajs/package.json').version"), `.+`)
}

func runKafkajs(ctx context.Context, servers []string, args ...string) (*exec.Cmd, *harness.Output) {
	cmd, out := exec.CommandContext(ctx, "node", append([]string{"kafkajs.js", strings.Join(servers, ",")}, args...)...), &harness.Output{}
	cmd.Stdout, cmd.Stderr = out, out
	return cmd, out
}

func (kafkajs) createTopic(ctx context.Context, servers []string, topic string) error {
	cmd, out := runKafkajs(ctx, servers, "create", topic)
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

// produce sends the records as lines of JSON.
func (kafkajs) produce(ctx context.Context, servers []string, topic, codec string, records <-chan record) error {
	cmd, out := runKafkajs(ctx, servers, "produce", topic, codec)
	in, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	for lines := json.NewEncoder(in); err == nil; {
		r, ok := <-records
		if !ok {
			break
		}
		err = lines.Encode(r)
	}
	err = errors.Join(err, in.Close())
	if err := errors.Join(err, cmd.Wait()); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

// consume reads the records as lines of JSON.
func (kafkajs) consume(ctx context.Context, servers []string, topic string, n int) (records []record, err error) {
	cmd, errs := runKafkajs(ctx, servers, "consume", topic, strconv.Itoa(n))
	cmd.Stdout = nil
	out, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	for lines := json.NewDecoder(out); len(records) < n && err == nil; {
		var r record
		if err = lines.Decode(&r); err == nil {
			records = append(records, r)
		}
	}
	if err := errors.Join(err, cmd.Wait()); err != nil {
		return records, fmt.Errorf("%w: %s", err, errs)
	}
	return records, nil
}
