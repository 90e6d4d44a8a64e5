//! Translates Lua 5.1 source code to Luau source code with the same meaning and line numbers.
//!
//! Luau accepts nearly all of Lua 5.1, but a script cannot be given to it unchanged:
//!
//! - It reads some escape sequences differently, and `..` converts numbers with up to 17 digits instead of 14.
//! - It lacks the implicit table `arg`, and computes some powers with a constant exponent by multiplying.
//! - It has more syntax, including comments that change compiler options. Its compiler never sees any of that.
//! - Its compiler recurses over the syntax tree, and does not limit the tree's height.
//! - It checks for interrupts only at calls, returns and loops. A single operator can take milliseconds, through a
//!   metamethod or by comparing or converting a long string, so code without calls could run for minutes.
//!
//! The translator is a recursive descent parser that copies each token to the output, and encloses some operands in
//! calls to functions of `prelude.lua`. Parsing methods return the height of the syntax tree that they have read.

use std::mem;

use crate::lexer::{Kind, Lexer, SyntaxError, Token};

/// The function that converts a number to a string as Lua 5.1 does, and returns any other value unchanged.
const TEXT: &str = "__concat_operand";

/// The function that returns its arguments. Calling it checks for interrupts.
const CHECKPOINT: &str = "__checkpoint";

/// The function that returns a table of its arguments, with their number in the field `n`.
const PACK: &str = "__pack";

/// The number of operators that may run without a call before a checkpoint is inserted.
const MAX_OPERATIONS: usize = 16;

/// The maximum nesting of blocks and expressions, as in Lua 5.1.
const MAX_DEPTH: usize = 200;

/// The maximum height of the syntax tree. Unlike the depth, it grows along chains such as `a + b + c` and `elseif`.
const MAX_HEIGHT: usize = 500;

const UNARY_PRIORITY: u8 = 8;

type Parsed<T = usize> = Result<T, SyntaxError>;

/// Translates a script, or returns its first syntax error.
pub(crate) fn translate(source: &[u8]) -> Parsed<Vec<u8>> {
    let mut lexer = Lexer::new(source);
    let token = lexer.next_token()?;
    let mut translator = Translator {
        lexer,
        token,
        output: Vec::new(),
        line: 1,
        depth: 0,
        operations: 0,
        arg_uses: 0,
        uses_varargs: false,
    };
    translator.block()?;
    if !matches!(translator.token.kind, Kind::End) {
        return Err(translator.token.error("'<eof>' expected"));
    }
    Ok(translator.output)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// A string literal or a concatenation, which needs no conversion as an operand of `..`.
    Text,
    /// A name or a field, which can be assigned to.
    Variable,
    Call,
    Other,
}

#[derive(Clone, Copy)]
struct Expression {
    form: Form,
    height: usize,
}

struct Translator<'a> {
    lexer: Lexer<'a>,
    /// The next token, which is not yet in the output.
    token: Token<'a>,
    output: Vec<u8>,
    /// The line of the last token in the output.
    line: usize,
    depth: usize,
    /// The most operators that can have run since the last call, on any path to this point.
    operations: usize,
    /// The number of references to a variable named `arg` so far.
    arg_uses: usize,
    /// Whether the current function has used the expression `...`.
    uses_varargs: bool,
}

impl Translator<'_> {
    fn block(&mut self) -> Parsed {
        self.enter()?;
        let operations_if_skipped = self.operations;
        let mut height = 0;
        while !self.is_block_end() {
            let is_last = self.token.is("return") || self.token.is("break");
            // Counts are not tracked along the jump of a `break`, so they must be zero there.
            if self.operations > MAX_OPERATIONS || (self.operations > 0 && self.token.is("break")) {
                self.wrap(self.output.len(), CHECKPOINT);
                self.output.push(b';');
            }
            height = height.max(self.statement()?);
            // Without a separator, an inserted call could continue with a parenthesis that starts the next statement.
            if !self.accept(";")? {
                self.output.push(b';');
            }
            if is_last {
                break;
            }
        }
        self.operations = self.operations.max(operations_if_skipped);
        self.depth -= 1;
        self.above(height)
    }

    fn is_block_end(&self) -> bool {
        matches!(self.token.kind, Kind::End) || self.is_any(&["end", "else", "elseif", "until"])
    }

    fn statement(&mut self) -> Parsed {
        let line = self.token.line;
        if self.token.is("if") {
            self.if_statement()
        } else if self.accept("while")? {
            let condition = self.expression()?;
            Ok(condition.max(self.do_block("while", line)?))
        } else if self.token.is("do") {
            self.do_block("do", line)
        } else if self.accept("for")? {
            let header = self.for_header()?;
            Ok(header.max(self.do_block("for", line)?))
        } else if self.accept("repeat")? {
            let body = self.block()?;
            self.close("until", "repeat", line)?;
            Ok(body.max(self.expression()?))
        } else if self.accept("function")? {
            let mut names = self.names(".")?;
            if self.accept(":")? {
                self.name()?;
                names += 1;
            }
            self.operations += names;
            Ok(names.max(self.function_body(line)?))
        } else if self.accept("local")? {
            if self.accept("function")? {
                self.name()?;
                return self.function_body(line);
            }
            self.names(",")?;
            if self.accept("=")? { self.expressions() } else { Ok(0) }
        } else if self.accept("return")? {
            if self.is_block_end() || self.token.is(";") { Ok(0) } else { self.expressions() }
        } else if self.accept("break")? {
            Ok(0)
        } else {
            self.call_or_assignment()
        }
    }

    fn if_statement(&mut self) -> Parsed {
        let line = self.token.line;
        let mut height = 0;
        let mut branches = 0;
        let mut operations = 0;
        while branches == 0 || self.token.is("elseif") {
            self.advance()?;
            height = height.max(self.expression()?);
            self.expect("then")?;
            height = height.max(self.block()?);
            operations = operations.max(self.operations);
            branches += 1;
        }
        if self.accept("else")? {
            height = height.max(self.block()?);
        }
        self.operations = self.operations.max(operations);
        self.close("end", "if", line)?;
        Ok(height + branches)
    }

    fn for_header(&mut self) -> Parsed {
        let names = self.names(",")?;
        if names == 1 && self.accept("=")? {
            let mut height = self.expression()?;
            self.expect(",")?;
            height = height.max(self.expression()?);
            if self.accept(",")? {
                height = height.max(self.expression()?);
            }
            // The loop converts its three values to numbers, even if its body never runs.
            self.operations += 3;
            return Ok(height);
        }
        if names == 1 && !self.token.is("in") {
            return Err(self.token.error("'=' or 'in' expected"));
        }
        self.expect("in")?;
        self.expressions()
    }

    fn do_block(&mut self, opening: &str, line: usize) -> Parsed {
        self.expect("do")?;
        let height = self.block()?;
        self.close("end", opening, line)?;
        Ok(height)
    }

    fn call_or_assignment(&mut self) -> Parsed {
        let mut target = self.suffixed_expression()?;
        let mut height = target.height;
        if target.form == Form::Call {
            return Ok(height);
        }
        while target.form == Form::Variable {
            if !self.accept(",")? {
                self.expect("=")?;
                return Ok(height.max(self.expressions()?));
            }
            target = self.suffixed_expression()?;
            height = height.max(target.height);
        }
        Err(self.token.error("syntax error"))
    }

    fn function_body(&mut self, line: usize) -> Parsed {
        self.expect("(")?;
        let mut has_parameter = !self.token.is(")");
        while has_parameter && !self.accept("...")? {
            if !matches!(self.token.kind, Kind::Name) {
                return Err(self.token.error("<name> or '...' expected"));
            }
            self.advance()?;
            has_parameter = self.accept(",")?;
        }
        let is_variadic = has_parameter;
        self.expect(")")?;
        let start = self.output.len();
        let arg_uses = self.arg_uses;
        let operations = mem::take(&mut self.operations);
        let outer_uses_varargs = mem::take(&mut self.uses_varargs);
        let height = self.block()?;
        if is_variadic && self.arg_uses > arg_uses {
            // Lua 5.1 always declares the variable, but fills it only in a function that does not use `...`.
            let value = if self.uses_varargs { "nil".to_owned() } else { format!("{PACK}(...)") };
            self.output.splice(start..start, format!(" local arg = {value};").into_bytes());
        }
        self.operations = operations;
        self.uses_varargs = outer_uses_varargs;
        self.close("end", "function", line)?;
        self.above(height)
    }

    fn expressions(&mut self) -> Parsed {
        let mut height = self.expression()?;
        while self.accept(",")? {
            height = height.max(self.expression()?);
        }
        Ok(height)
    }

    fn expression(&mut self) -> Parsed {
        Ok(self.operators(0)?.height)
    }

    /// Reads an expression whose binary operators have a priority above `limit`.
    fn operators(&mut self, limit: u8) -> Parsed<Expression> {
        self.enter()?;
        let start = self.output.len();
        let mut left = if self.is_any(&["not", "-", "#"]) {
            self.advance()?;
            let operand_start = self.output.len();
            let operand = self.operators(UNARY_PRIORITY)?;
            self.count_operation(operand_start);
            Expression { form: Form::Other, height: self.above(operand.height)? }
        } else {
            self.simple_expression()?
        };
        while let Some((_, right_priority)) = self.priorities().filter(|&(priority, _)| priority > limit) {
            let is_concatenation = self.token.is("..");
            let is_conditional = self.is_any(&["and", "or"]);
            let is_power = self.token.is("^");
            if is_concatenation && left.form != Form::Text {
                self.wrap(start, TEXT);
            }
            self.advance()?;
            let right_start = self.output.len();
            let operations_if_skipped = self.operations;
            let right = self.operators(right_priority)?;
            if is_conditional {
                self.operations = self.operations.max(operations_if_skipped);
            } else if is_power {
                // The call hides a constant exponent from the compiler.
                self.wrap(right_start, CHECKPOINT);
            } else if !is_concatenation {
                self.count_operation(right_start);
            } else if right.form != Form::Text {
                self.wrap(right_start, TEXT);
            }
            let form = if is_concatenation { Form::Text } else { Form::Other };
            left = Expression { form, height: self.above(left.height.max(right.height))? };
        }
        self.depth -= 1;
        Ok(left)
    }

    /// Returns the left and right priority of the next token, if it is a binary operator.
    fn priorities(&self) -> Option<(u8, u8)> {
        // Only a symbol can match, because the text of a string includes its quotes.
        match self.token.text {
            b"or" => Some((1, 1)),
            b"and" => Some((2, 2)),
            b"<" | b"<=" | b">" | b">=" | b"==" | b"~=" => Some((3, 3)),
            b".." => Some((5, 4)),
            b"+" | b"-" => Some((6, 6)),
            b"*" | b"/" | b"%" => Some((7, 7)),
            b"^" => Some((10, 9)),
            _ => None,
        }
    }

    fn simple_expression(&mut self) -> Parsed<Expression> {
        let start = self.output.len();
        let line = self.token.line;
        let form = if matches!(self.token.kind, Kind::String(_)) { Form::Text } else { Form::Other };
        let is_literal = matches!(self.token.kind, Kind::String(_) | Kind::Number(_));
        let height = if is_literal || self.is_any(&["nil", "true", "false"]) {
            self.advance()?;
            1
        } else if self.accept("...")? {
            self.uses_varargs = true;
            self.count_operation(start);
            1
        } else if self.token.is("{") {
            self.table()?
        } else if self.accept("function")? {
            self.function_body(line)?
        } else {
            return self.suffixed_expression();
        };
        Ok(Expression { form, height })
    }

    /// Reads a name or an expression in parentheses, followed by any number of fields and calls.
    fn suffixed_expression(&mut self) -> Parsed<Expression> {
        let start = self.output.len();
        let line = self.token.line;
        let mut expression = if matches!(self.token.kind, Kind::Name) {
            self.arg_uses += usize::from(self.token.text == b"arg");
            self.advance()?;
            Expression { form: Form::Variable, height: 1 }
        } else if self.accept("(")? {
            let height = self.expression()?;
            self.close(")", "(", line)?;
            Expression { form: Form::Other, height: self.above(height)? }
        } else {
            return Err(self.token.error("unexpected symbol"));
        };
        loop {
            let (form, height) = if self.is_any(&[".", "["]) {
                self.count_operation(start);
                (Form::Variable, self.field()?)
            } else if self.accept(":")? {
                self.name()?;
                (Form::Call, self.arguments()?)
            } else if self.is_any(&["(", "{"]) || matches!(self.token.kind, Kind::String(_)) {
                (Form::Call, self.arguments()?)
            } else {
                return Ok(expression);
            };
            expression = Expression { form, height: self.above(expression.height.max(height))? };
        }
    }

    /// Reads `.name` or `[expression]`.
    fn field(&mut self) -> Parsed {
        if self.accept(".")? {
            self.name()?;
            return Ok(1);
        }
        self.expect("[")?;
        let height = self.expression()?;
        self.expect("]")?;
        Ok(height)
    }

    fn arguments(&mut self) -> Parsed {
        let line = self.token.line;
        let height = if matches!(self.token.kind, Kind::String(_)) {
            self.advance()?;
            1
        } else if self.token.is("{") {
            self.table()?
        } else if !self.token.is("(") {
            return Err(self.token.error("function arguments expected"));
        } else if line == self.line {
            self.advance()?;
            let height = if self.token.is(")") { 0 } else { self.expressions()? };
            self.close(")", "(", line)?;
            height
        } else {
            return Err(self.token.error("ambiguous syntax (function call x new statement)"));
        };
        self.operations = 0;
        Ok(height)
    }

    fn table(&mut self) -> Parsed {
        let line = self.token.line;
        let mut height = 0;
        self.expect("{")?;
        while !self.token.is("}") {
            if self.token.is("[") {
                height = height.max(self.field()?);
                self.expect("=")?;
            } else if matches!(self.token.kind, Kind::Name) && self.lexer.clone().next_token()?.is("=") {
                self.name()?;
                self.expect("=")?;
            }
            height = height.max(self.expression()?);
            if !(self.accept(",")? || self.accept(";")?) {
                break;
            }
        }
        self.close("}", "{", line)?;
        self.above(height)
    }

    /// Reads one or more names with a separator between them, and returns their number.
    fn names(&mut self, separator: &str) -> Parsed {
        let mut count = 0;
        while count == 0 || self.accept(separator)? {
            self.name()?;
            count += 1;
        }
        Ok(count)
    }

    fn name(&mut self) -> Parsed<()> {
        if matches!(self.token.kind, Kind::Name) {
            self.advance()
        } else {
            Err(self.token.error("'<name>' expected"))
        }
    }

    fn is_any(&self, symbols: &[&str]) -> bool {
        symbols.iter().any(|symbol| self.token.is(symbol))
    }

    fn accept(&mut self, symbol: &str) -> Parsed<bool> {
        let is_next = self.token.is(symbol);
        if is_next {
            self.advance()?;
        }
        Ok(is_next)
    }

    fn expect(&mut self, symbol: &str) -> Parsed<()> {
        if self.accept(symbol)? { Ok(()) } else { Err(self.token.error(&format!("'{symbol}' expected"))) }
    }

    /// Expects the symbol that closes `opening`, which is on the given line.
    fn close(&mut self, symbol: &str, opening: &str, line: usize) -> Parsed<()> {
        if self.token.is(symbol) || self.token.line == line {
            return self.expect(symbol);
        }
        Err(self.token.error(&format!("'{symbol}' expected (to close '{opening}' at line {line})")))
    }

    fn enter(&mut self) -> Parsed<()> {
        self.depth += 1;
        if self.depth > MAX_DEPTH { Err(self.too_many_levels()) } else { Ok(()) }
    }

    /// Returns the height of a node whose tallest child has the given height.
    fn above(&self, height: usize) -> Parsed {
        if height < MAX_HEIGHT { Ok(height + 1) } else { Err(self.too_many_levels()) }
    }

    fn too_many_levels(&self) -> SyntaxError {
        format!("{}: chunk has too many syntax levels", self.token.line)
    }

    /// Counts an operator whose operand is the output from `start` on, and inserts a checkpoint if one is due.
    fn count_operation(&mut self, start: usize) {
        self.operations += 1;
        if self.operations > MAX_OPERATIONS {
            self.wrap(start, CHECKPOINT);
        }
    }

    /// Makes the output from `start` on the argument of a call to `function`.
    fn wrap(&mut self, start: usize, function: &str) {
        let argument = self.output.split_off(start);
        self.output.extend_from_slice(format!(" {function}(").as_bytes());
        self.output.extend(argument);
        self.output.push(b')');
        self.operations = 0;
    }

    /// Copies the next token to the output, and reads the one after it.
    fn advance(&mut self) -> Parsed<()> {
        self.output.resize(self.output.len() + self.token.line - self.line, b'\n');
        self.output.push(b' ');
        self.line = self.token.line;
        match &self.token.kind {
            Kind::Number(number) if number.is_finite() => {
                self.output.extend(format!("{number:e}").into_bytes());
            }
            Kind::Number(_) => self.output.extend_from_slice(b"1e999"),
            Kind::String(string) => quote(string, &mut self.output),
            Kind::Name | Kind::Symbol | Kind::End => self.output.extend_from_slice(self.token.text),
        }
        self.token = self.lexer.next_token()?;
        Ok(())
    }
}

fn quote(string: &[u8], output: &mut Vec<u8>) {
    output.push(b'"');
    for &byte in string {
        if matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\') {
            output.push(byte);
        } else {
            output.extend([b'\\', b'0' + byte / 100, b'0' + byte / 10 % 10, b'0' + byte % 10]);
        }
    }
    output.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::{CHECKPOINT, MAX_OPERATIONS, TEXT};

    fn translate(source: &str) -> String {
        String::from_utf8(super::translate(source.as_bytes()).unwrap()).unwrap()
    }

    fn has_checkpoint(source: &str) -> bool {
        translate(source).contains(CHECKPOINT)
    }

    #[test]
    fn operands_of_concatenation_are_converted() {
        let output = translate("--!optimize 2\nreturn a .. '\\x' .. b + 1 == c");
        assert_eq!(output.replace(TEXT, "T").replace(' ', ""), "\nreturnT(a)..\"x\"..T(b+1e0)==c;");
    }

    #[test]
    fn long_code_without_calls_gets_checkpoints() {
        let statements = [
            "x = a < b ",
            "x = -a ",
            "a.b = 1 ",
            "x = {...} ",
            "for i = a, b do end ",
            "function a.b() end ",
            "x = a < b and f() ",
            "x = a < b if c then f() end ",
            "if c then x = a < b elseif f() then end ",
            "while c do x = a < b if c then break end f() end ",
        ];
        for statement in statements {
            assert!(has_checkpoint(&statement.repeat(MAX_OPERATIONS + 1)), "{statement}");
        }
        assert!(!has_checkpoint(&"x = a < b f() ".repeat(MAX_OPERATIONS + 1)));
    }
}
