package jsonschema

import (
	"cmp"
	"fmt"
	"math/big"
	"strconv"
	"time"
	"unicode/utf8"

	lib "github.com/santhosh-tekuri/jsonschema/v6"
	"github.com/santhosh-tekuri/jsonschema/v6/kind"

	"github.com/zue-log/zue/internal/schema/jsonscan"
)

// keywords checks all keywords except "type", which [validation.all] has checked.
func (c *validation) keywords(n *node, v *jsonscan.Value, evaluated []bool) (found *mismatch) {
	switch v.Kind {
	case '0':
		found = c.mismatch(c.number(n, v.Text))
	case '"':
		found = c.mismatch(c.text(n, v.Text))
	case '[':
		found = c.array(n, v, evaluated)
	case '{':
		found = c.object(n, v, evaluated)
	}
	if n.enum != nil {
		if _, ok := n.enum[c.key(v)]; !ok {
			found = likelier(found, c.mismatch(&notInEnum{values: n.enum}))
		}
	}
	if !n.unique || v.Kind != '[' {
		return found
	}
	positions := map[string]int{}
	for i, item := range v.Items {
		key := c.key(item)
		if first, ok := positions[key]; ok {
			return likelier(found, c.mismatch(&kind.UniqueItems{Duplicates: [2]int{first, i}}))
		}
		positions[key] = i
	}
	return found
}

func (c *validation) key(v *jsonscan.Value) string {
	if c.exhausted() {
		return ""
	}
	key := valueKey(plain(v))
	c.spend(1 + len(key))
	return key
}

func (c *validation) number(n *node, text string) lib.ErrorKind {
	s := n.source
	if cmp.Or(s.Minimum, s.Maximum, s.ExclusiveMinimum, s.ExclusiveMaximum, s.MultipleOf) == nil {
		return nil
	}
	got := exactNumber(text)
	c.spend(arithmeticSteps(got))
	if s.MultipleOf != nil {
		c.spend(arithmeticSteps(s.MultipleOf))
	}
	switch {
	case s.Minimum != nil && compareNumbers(got, s.Minimum) < 0:
		return &kind.Minimum{Got: got, Want: s.Minimum}
	case s.Maximum != nil && compareNumbers(got, s.Maximum) > 0:
		return &kind.Maximum{Got: got, Want: s.Maximum}
	case s.ExclusiveMinimum != nil && compareNumbers(got, s.ExclusiveMinimum) <= 0:
		return &kind.ExclusiveMinimum{Got: got, Want: s.ExclusiveMinimum}
	case s.ExclusiveMaximum != nil && compareNumbers(got, s.ExclusiveMaximum) >= 0:
		return &kind.ExclusiveMaximum{Got: got, Want: s.ExclusiveMaximum}
	case s.MultipleOf != nil && !new(big.Rat).Quo(got, s.MultipleOf).IsInt():
		return &kind.MultipleOf{Got: got, Want: s.MultipleOf}
	}
	return nil
}

// exactNumber and compareNumbers avoid most allocations of [big.Rat] for integers.
func exactNumber(text string) *big.Rat {
	if integer, err := strconv.ParseInt(jsonscan.Integer(text), 10, 64); err == nil {
		return new(big.Rat).SetInt64(integer)
	}
	number, _ := new(big.Rat).SetString(text)
	return number
}

func compareNumbers(a, b *big.Rat) int {
	if a.IsInt() && b.IsInt() {
		return a.Num().Cmp(b.Num())
	}
	return a.Cmp(b)
}

func (c *validation) text(n *node, text string) lib.ErrorKind {
	c.spend(len(text) / 32)
	switch s := n.source; {
	case s.MinLength != nil && utf8.RuneCountInString(text) < *s.MinLength:
		return &kind.MinLength{Got: utf8.RuneCountInString(text), Want: *s.MinLength}
	case s.MaxLength != nil && utf8.RuneCountInString(text) > *s.MaxLength:
		return &kind.MaxLength{Got: utf8.RuneCountInString(text), Want: *s.MaxLength}
	case n.pattern != nil && !c.matches(n.pattern, text):
		return &kind.Pattern{Got: text, Want: n.pattern.text}
	}
	return nil
}

func (c *validation) matches(p *pattern, text string) bool {
	switch {
	case !c.spend(p.steps(text)):
		return false
	case p.compiled != nil:
		return p.MatchString(text)
	case p.backtracking == nil:
		c.cannotValidate(fmt.Sprintf("the pattern %.200q is too large, or is not an expression of ECMAScript", p.text))
		return false
	}
	began := time.Now()
	matches, err := p.backtracking.MatchString(text)
	c.backtracked += time.Since(began)
	if err != nil || c.backtracked > maxBacktrackingTime {
		c.giveUp(fmt.Errorf(
			"the record cannot be validated, because the pattern %.200q needs too much time or memory for it", p.text))
	}
	return matches
}

func (c *validation) array(n *node, v *jsonscan.Value, evaluated []bool) (found *mismatch) {
	s, count := n.source, len(v.Items)
	var contained []int
	for i := 0; i < count && c.spend(1); i++ {
		if item := n.item(i); item != nothing { // which "additionalItems":false is, and is reported below
			found = likelier(found, c.enter(item, v, i, evaluated))
		}
		if n.contains != nil && c.enter(n.contains, v, i, nil) == nil {
			contained = append(contained, i)
			if evaluated != nil && s.DraftVersion >= 2020 {
				evaluated[i] = true
			}
		}
	}
	var reason lib.ErrorKind
	switch least, most := containsRange(s); {
	case s.MinItems != nil && count < *s.MinItems:
		reason = &kind.MinItems{Got: count, Want: *s.MinItems}
	case s.MaxItems != nil && count > *s.MaxItems:
		reason = &kind.MaxItems{Got: count, Want: *s.MaxItems}
	case n.rest == nothing && count > len(n.tuple):
		reason = &kind.AdditionalItems{Count: count - len(n.tuple)}
	case n.contains == nil:
	case len(contained) < least && s.MinContains == nil:
		reason = &kind.Contains{}
	case len(contained) < least:
		reason = &kind.MinContains{Got: contained, Want: least}
	case len(contained) > most:
		reason = &kind.MaxContains{Got: contained, Want: most}
	}
	return likelier(c.mismatch(reason), found)
}

func (c *validation) object(n *node, v *jsonscan.Value, evaluated []bool) (found *mismatch) {
	c.spend(n.steps - len(n.properties) + len(n.required))
	var unknown []string
	var badName lib.ErrorKind
	required := 0
	for i, member := range v.Items {
		name := member.Key
		if !c.spend(4 + len(name)/64) {
			return nil
		}
		if n.required[name] {
			required++
		}
		if badName == nil && n.propertyNames != nil {
			if c.visit(n.propertyNames, &jsonscan.Value{Kind: '"', Text: name}, nil) != nil {
				badName = &kind.PropertyNames{Property: name}
			}
		}
		property, covered := n.properties[name]
		found = likelier(found, c.enter(property, v, i, evaluated))
		for _, p := range n.patterns {
			if c.matches(p.pattern, name) {
				covered = true
				found = likelier(found, c.enter(p.schema, v, i, evaluated))
			}
		}
		if !covered && n.additional == nothing {
			unknown = append(unknown, name)
		} else if !covered {
			found = likelier(found, c.enter(n.additional, v, i, evaluated))
		}
	}
	var reason lib.ErrorKind
	switch s, count := n.source, len(v.Items); {
	case s.MinProperties != nil && count < *s.MinProperties:
		reason = &kind.MinProperties{Got: count, Want: *s.MinProperties}
	case s.MaxProperties != nil && count > *s.MaxProperties:
		reason = &kind.MaxProperties{Got: count, Want: *s.MaxProperties}
	case required < len(n.required):
		reason = &kind.Required{Missing: missing(namesOf(v), s.Required)}
	case unknown != nil:
		reason = &kind.AdditionalProperties{Properties: unknown}
	default:
		reason = badName
	}
	return likelier(likelier(c.mismatch(reason), found), c.dependencies(n, v, evaluated))
}

func (c *validation) dependencies(n *node, v *jsonscan.Value, evaluated []bool) (found *mismatch) {
	if len(n.dependentRequired)+len(n.dependentSchemas) == 0 {
		return nil
	}
	names := namesOf(v)
	for _, member := range v.Items {
		required := n.dependentRequired[member.Key]
		c.spend(len(required))
		if absent := missing(names, required); absent != nil {
			found = likelier(found, c.mismatch(&kind.DependentRequired{Prop: member.Key, Missing: absent}))
		}
		found = likelier(found, c.visit(n.dependentSchemas[member.Key], v, evaluated))
	}
	return found
}

func namesOf(object *jsonscan.Value) map[string]bool {
	names := make(map[string]bool, len(object.Items))
	for _, member := range object.Items {
		names[member.Key] = true
	}
	return names
}

func missing(names map[string]bool, required []string) (absent []string) {
	for _, name := range required {
		if !names[name] {
			absent = append(absent, name)
		}
	}
	return absent
}
