/**
 * Stands in for pgSphere's ellipse, which the toolbox does not have: a data type whose values change in each dump and
 * load.
 */

/**
 * Creates the type `lossy`, which is text that loses a leading line break each time that it is printed. Needs a
 * superuser.
 */
export const LOSSY_TYPE_SQL = `create type lossy;
  create function lossy_in(cstring) returns lossy language internal immutable strict as 'textin';
  create function lossy_out(lossy) returns cstring language internal immutable strict as 'xml_out';
  create type lossy (input = lossy_in, output = lossy_out, like = text)`
