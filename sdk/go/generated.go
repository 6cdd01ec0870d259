package trypact

import (
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"sync"
	"unicode/utf8"
)

// Each operation decodes its payload again, so an UnmarshalJSON that generates an id or a time would
// give a Cancel another value than its Try. The fence therefore keeps the Try's generated values.

// timePattern matches a date, a time of day, or the seconds or milliseconds since 1970.
var timePattern = regexp.MustCompile(
	`(^|\D)(20[2-9]\d-?[01]\d-?[0-3]\d|\d\d:\d\d:\d\d|(1[7-9]|2[01])\d{8}(\d{3})?($|\D))`)

const (
	// A longer text is not taken for a generated time, because it is a document that mentions one.
	timeCharactersMax = 64
	// The most bytes that the routine trypact_generated can store on MySQL.
	generatedBytesMax = 60 * 1024
)

// generatedValues are JSON values by their paths, such as "/lines/0/id".
type generatedValues map[string]json.RawMessage

// findGenerated returns the values that a payload lacks, and that differ in a second decoding or look
// like a time. Two decodings can read the same second or day from a clock. Such a time is only a
// guess, so the largest ones are left out if the rest then fits into any fence.
func findGenerated[P any](call Envelope, payload *P) generatedValues {
	if !hasOwnDecoder(reflect.TypeFor[P]()) {
		return nil
	}
	found := addedValues(call.Payload, payload)
	if len(found) == 0 {
		return nil
	}
	var second P
	_ = unmarshal(call.Payload, &second)
	again := addedValues(call.Payload, &second)
	var guesses []string
	for path, value := range found {
		switch {
		case string(value) != string(again[path]):
		case hasTime(value):
			guesses = append(guesses, path)
		default:
			delete(found, path)
		}
	}
	size := func(path string) int { return len(path) + len(found[path]) }
	slices.SortFunc(guesses, func(a, b string) int { return size(a) - size(b) })
	smaller := maps.Clone(found)
	for ; !smaller.fit(); guesses = guesses[:len(guesses)/2] {
		if len(guesses) == 0 {
			return found
		}
		for _, path := range guesses[len(guesses)/2:] {
			delete(smaller, path)
		}
	}
	return smaller
}

// hasTime reports whether a JSON value is, or contains, a number or a short text that looks like a time.
func hasTime(value json.RawMessage) bool {
	for _, leaf := range leavesOf(value) {
		text := fmt.Sprint(leaf)
		if utf8.RuneCountInString(text) <= timeCharactersMax && timePattern.MatchString(text) {
			return true
		}
	}
	return false
}

func (values generatedValues) fit() bool {
	encoded, _ := json.Marshal(values)
	return len(encoded) <= generatedBytesMax
}

// keepGenerated stores the generated values of a Try, and restores them in the branch's later calls.
func keepGenerated[P any](call Envelope, payload *P) error {
	if call.exchangeGenerated == nil {
		return nil
	}
	found := findGenerated(call, payload)
	if len(found) == 0 {
		return nil
	}
	encoded, err := json.Marshal(found)
	if err != nil {
		return err
	}
	stored, err := call.exchangeGenerated(string(encoded))
	if err != nil || stored == "" {
		return err
	}
	var ofTry generatedValues
	if err := json.Unmarshal([]byte(stored), &ofTry); err != nil {
		return err
	}
	completed, err := json.Marshal(visitAdded(call.Payload, payload,
		func(object map[string]any, name, path string, _ any) {
			if value, isStored := ofTry[path]; isStored {
				for sent := range object {
					if strings.EqualFold(sent, name) {
						delete(object, sent)
					}
				}
				object[name] = value
			}
		}))
	if err != nil {
		return err
	}
	var restored P
	// The error is ignored, because a type that cannot read its own MarshalJSON must still finish
	// its branch.
	if unmarshal(completed, &restored) == nil {
		*payload = restored
	}
	return nil
}

func addedValues(data []byte, payload any) generatedValues {
	added := generatedValues{}
	visitAdded(data, payload, func(_ map[string]any, _, path string, value any) {
		added[path], _ = json.Marshal(value)
	})
	return added
}

// visitAdded calls visit for each field that a decoded payload has, although it is missing or empty
// in an object of the JSON. It returns that JSON as plain values.
func visitAdded(data []byte, payload any, visit func(object map[string]any, name, path string, value any)) any {
	var sent, read any
	encoded, err := json.Marshal(payload)
	if err != nil || unmarshal(encoded, &read) != nil || unmarshal(data, &sent) != nil {
		return nil // the type can only be decoded
	}
	var walk func(sent, read any, path string)
	walk = func(sent, read any, path string) {
		switch sent := sent.(type) {
		case []any:
			items, _ := read.([]any)
			for i := range min(len(sent), len(items)) {
				walk(sent[i], items[i], fmt.Sprintf("%s/%d", path, i))
			}
		case map[string]any:
			fields, _ := read.(map[string]any)
			for name, value := range fields {
				if given := field(sent, name); !isEmpty(given) {
					walk(given, value, path+"/"+name)
				} else if !isEmpty(value) {
					visit(sent, name, path+"/"+name, value)
				}
			}
		}
	}
	if sent == nil {
		sent = map[string]any{}
	}
	walk(sent, read, "")
	return sent
}

// isEmpty reports whether a JSON value is what a Go initiator sends for a field that it has not set.
func isEmpty(value any) bool {
	switch value {
	case nil, "", json.Number("0"), zeroTime, "00000000-0000-0000-0000-000000000000":
		return true
	}
	return false
}

var ownDecoders sync.Map // the results of hasOwnDecoder

// hasOwnDecoder reports whether a type contains a struct with exported fields and an
// UnmarshalJSON or UnmarshalJSONFrom.
func hasOwnDecoder(t reflect.Type) bool {
	known, isKnown := ownDecoders.Load(t)
	if !isKnown {
		known = containsOwnDecoder(t, map[reflect.Type]bool{})
		ownDecoders.Store(t, known)
	}
	return known.(bool)
}

func containsOwnDecoder(t reflect.Type, seen map[reflect.Type]bool) bool {
	if seen[t] {
		return false
	}
	seen[t] = true
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return containsOwnDecoder(t.Elem(), seen)
	case reflect.Struct:
		for _, each := range reflect.VisibleFields(t) {
			if each.IsExported() && (decodesItself(t) || containsOwnDecoder(each.Type, seen)) {
				return true
			}
		}
	}
	return false
}

func decodesItself(t reflect.Type) bool {
	switch reflect.New(t).Interface().(type) {
	case json.Unmarshaler, jsonv2.UnmarshalerFrom:
		return true
	}
	return false
}
