package cli

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/agnivade/levenshtein"

	"github.com/zue-log/zue/client"
)

// suggestTopic adds "did you mean" to the error for an unknown topic if the user may see a topic with a similar name.
// It returns all other errors, and nil, unchanged.
func (a *App) suggestTopic(ctx context.Context, s Server, err error) error {
	unknown, ok := errors.AsType[*client.UnknownTopicError](err)
	if !ok {
		return err
	}
	if similar := mostSimilar(unknown.Topic, a.listTopicNames(ctx, s)); similar != "" {
		return fmt.Errorf("%w; did you mean %q?", err, similar)
	}
	return err
}

// mostSimilar returns the name that the user most likely meant when they typed typedName, or "" if no name is close.
// It ignores case, and allows an edit distance of at most 2 that is also less than half the length of typedName.
func mostSimilar(typedName string, names []string) (best string) {
	limit := min(2, (len(typedName)-1)/2)
	for _, name := range names {
		distance := levenshtein.ComputeDistance(strings.ToLower(typedName), strings.ToLower(name))
		if name != typedName && distance <= limit {
			best = name
			limit = distance - 1
		}
	}
	return best
}
