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

// mostSimilar returns the name for which typed is most likely a typing mistake, or "" if there is none. Apart from
// upper and lower case, it tolerates two wrong characters, or fewer if they would be half of the typed name.
func mostSimilar(typed string, names []string) (best string) {
	limit := min(2, (len(typed)-1)/2)
	for _, name := range names {
		distance := levenshtein.ComputeDistance(strings.ToLower(typed), strings.ToLower(name))
		if name != typed && distance <= limit {
			best = name
			limit = distance - 1
		}
	}
	return best
}
