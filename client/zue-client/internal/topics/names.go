package topics

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// topicNames holds the arguments of "topic create" and "topic delete".
type topicNames struct {
	name *string // nil with --stdin, where each input line is a name
	// settings holds the <setting>=<value> arguments.
	settings client.Settings
	// ifNotExists says that a topic that exists already is no error.
	ifNotExists bool
}

// changeTopics implements "topic create" and "topic delete". It calls applyChange for the topic in t, or for chunks of
// the names on standard input, and prints the result. progressVerb and pastVerb appear in the messages, and are for
// example "creating" and "created".
func (a *app) changeTopics(ctx context.Context, s cli.Server, t topicNames, progressVerb, pastVerb string,
	applyChange func(ctx context.Context, c *client.Client, names []string) error) error {
	c, err := a.Dial(ctx, s, client.Options{})
	if err != nil {
		return err
	}
	defer c.Close()
	step := func(names []string) error { return applyChange(a.Limit(ctx), c, names) }
	ending := "\n"
	if len(t.settings) > 0 {
		ending = ": " + cli.FormatSettings(t.settings) + "\n"
	}
	if t.name != nil {
		err := step([]string{*t.name})
		if t.ifNotExists && cli.IsCode(err, wire.CodeTopicExists) {
			return a.printChanged("topic "+*t.name+" exists already\n", pastVerb, 0, nil)
		}
		if err != nil {
			return err
		}
		return a.printChanged(pastVerb+" topic "+*t.name+ending, pastVerb, 1, nil)
	}
	var lines, bytes atomic.Uint64
	stopProgress := a.StartProgress(progressVerb, "topics", &lines, &bytes)
	input := cli.NewLineReader(program.Interruptible(ctx, a.Stdin), api.MaxTopicName)
	changed, refused, err := changeLines(input, step, func(l, b int) {
		lines.Add(uint64(l))
		bytes.Add(uint64(b))
	})
	stopProgress()
	if t.ifNotExists {
		exists := func(e *client.TopicError) bool { return e.Err.Code == wire.CodeTopicExists }
		refused = slices.DeleteFunc(refused, exists)
	}
	printErr := a.printChanged(pastVerb+" "+units.Count(changed, "topic")+ending, pastVerb, changed, refused)
	if err == nil {
		err = printErr
	}
	switch {
	case err != nil && ctx.Err() != nil && !errors.Is(err, client.ErrMaybeApplied):
		return errors.New("interrupted")
	case err != nil:
		return err
	case len(refused) > 0:
		return refused
	}
	return nil
}

// printChanged prints the result of "topic create" or "topic delete". With --json, it prints an object instead of text,
// such as {"created": 2, "refused": []} for the pastVerb "created".
func (a *app) printChanged(text, pastVerb string, changed int, refused client.TopicErrors) error {
	type refusal struct {
		Topic string `json:"topic"`
		Error string `json:"error"`
	}
	list := make([]refusal, len(refused))
	for i, r := range refused {
		list[i] = refusal{r.Topic, r.Err.Error()}
	}
	return a.Print(text, map[string]any{pastVerb: changed, "refused": list})
}

// changeLines creates or deletes the topics whose names it reads from r, one on each line, by passing chunks of names
// to changeChunk. After each chunk, it calls onProgress with the number of names and of input bytes. It returns how
// many topics were changed, and the errors for the topics that the server has refused.
func changeLines(
	r *cli.LineReader, changeChunk func(names []string) error, onProgress func(lines, bytes int),
) (changed int, refused client.TopicErrors, err error) {
	var names []string
	size := 0
	for line := 1; ; line++ {
		text, n, err := r.Next()
		if name := strings.TrimSpace(string(text)); name != "" {
			names = append(names, name)
		}
		size += n
		inputEnded := err != nil
		if len(names) == cli.TopicsPerRequest || inputEnded && len(names) > 0 {
			var refusedInChunk client.TopicErrors
			if err := changeChunk(names); err != nil && !errors.As(err, &refusedInChunk) {
				return changed, refused, err
			}
			changed += len(names) - len(refusedInChunk)
			refused = append(refused, refusedInChunk...)
			onProgress(len(names), size)
			names, size = nil, 0
		}
		switch {
		case err == io.EOF:
			return changed, refused, nil
		case errors.Is(err, bufio.ErrTooLong):
			return changed, refused, fmt.Errorf("line %d is too long for the name of a topic", line)
		case err != nil:
			return changed, refused, fmt.Errorf("line %d: %w", line, err)
		}
	}
}
